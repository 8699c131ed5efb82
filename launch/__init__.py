"""How users reach Zoray: `cli` is the command line, and `control` the Python call.

Read `cli` first, and then `commands`, which leads to the folder that does each verb's work. This package may import
`actors` and `zoray`.
"""
