"""Differential privacy for a row: secret randomness, exact clipped sums, and the budget. See docs/privacy.md."""
