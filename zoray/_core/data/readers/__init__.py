"""A reader for each format of data files. `zoray._core.data.source` chooses one, and checks the cells."""
