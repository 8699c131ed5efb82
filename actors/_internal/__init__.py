"""All that the coordinator and the replicas are made of. The package is private, so the names inside are plain."""
