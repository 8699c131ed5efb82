"""What comes before a run: an example to start from, a preview of the data, and a memory plan."""
