"""Reads a run file into the models of `zoray._core.schema`. Nothing is loaded or started."""
