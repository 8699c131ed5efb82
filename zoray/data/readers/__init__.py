"""A reader for each format of data files. `zoray.data.source` chooses one, and checks the cells."""
