"""A model in one process: its weights, its forward and backward passes, and the replica that holds them."""
