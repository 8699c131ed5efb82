"""The verbs of the command line, one a file: arguments, options and help.

Each imports its implementation only when it runs, so that `zoray --help` does not wait for torch or Ray.
"""
