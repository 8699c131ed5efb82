"""Which replicas there are, and on which machines."""
