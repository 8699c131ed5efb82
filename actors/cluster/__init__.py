"""Finds machines for a run's replicas, starts their processes on Ray, and calls them."""
