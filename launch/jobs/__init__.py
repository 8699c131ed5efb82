"""Runs commands on a remote cluster through Ray's job server."""
