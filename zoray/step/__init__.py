"""The five stages of a training step, and what builds them."""
