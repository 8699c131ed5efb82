"""Moved to benchmarks/quantized.py."""

from benchmarks.quantized import ROOT, write_model, write_python

__all__ = ["ROOT", "write_model", "write_python"]
