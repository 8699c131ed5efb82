"""The coordinator's hold on its replicas, on any transport."""
