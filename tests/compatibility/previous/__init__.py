"""Runs the previous release's tests of public behavior against today's code: `make test-previous`."""
