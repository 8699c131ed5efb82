"""Checks the machine before a run, and starts or joins Ray."""
