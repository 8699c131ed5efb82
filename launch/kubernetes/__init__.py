"""Runs on Kubernetes: the objects that `zoray render` prints, what their pods run, and the volume's files."""
