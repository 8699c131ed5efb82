"""Reads a run file into the models of `zoray.schema`. Nothing is loaded or started."""
