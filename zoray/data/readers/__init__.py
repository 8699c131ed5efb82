"""A reader for each format of data files. `zoray.data.source` chooses one, and checks the cells.

Read `json_rows` first. This folder may import what `zoray.data` may, and of its neighbors `cells` and `dependencies`.
"""
