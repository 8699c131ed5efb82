"""The scripts that measure the figures of RESULTS.md. README.md is their index."""
