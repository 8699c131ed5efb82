"""The arguments, options and help of the commands, in one module for each panel of `zoray --help`.

A command imports its implementation only when it runs, so that `zoray --help` does not wait for torch or Ray.

Read `train` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control` and
`program`.
"""
