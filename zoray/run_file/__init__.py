"""Reads a run file into the models of `zoray.schema`. Nothing is loaded or started.

Read `load` first. This folder may import all other folders of `zoray` but `inference` and `run`.
"""
