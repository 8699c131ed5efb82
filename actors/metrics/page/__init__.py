"""A run in a browser: its data, the files that draw them, and the routes that serve both."""
