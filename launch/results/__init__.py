"""Rebuilds the weights of a stored run, to evaluate, export or verify them.

Read `stored` first. This folder may import `actors` and `zoray`, and of its neighbors `watching`, `jobs`, `terminal`,
`runtime`, `inputs`, `stored`, `joining` and `policy`.
"""
