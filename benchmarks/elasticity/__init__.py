"""What faults, scaling and delays cost."""
