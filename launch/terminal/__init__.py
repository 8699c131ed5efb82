"""Formats runs and their results for the terminal.

Read `view` first. This folder may import `actors` and `zoray`, and of its neighbors `runtime`, `inputs`, `stored`,
`joining` and `policy`.
"""
