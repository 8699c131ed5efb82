"""The parts of `zoray serve`: requests, generation, replies, the served model, and the HTTP server."""
