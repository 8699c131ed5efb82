"""Reports a run's progress: in tables, as a status over HTTP, to Prometheus and to experiment trackers."""
