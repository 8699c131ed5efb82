"""Runs commands on a remote cluster through Ray's job server.

Read `submit` first. This folder may import `actors` and `zoray`, and of its neighbors `terminal`, `runtime`, `inputs`,
`stored`, `joining` and `policy`.
"""
