"""What the command line keeps for earlier releases: old functions, and the conversion of old runs."""
