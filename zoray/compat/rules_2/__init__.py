"""What runs with `data_rules: 2` or `model_rules: 2` do otherwise than today's. `lookup/versions.py` chooses it.

Runs with rules 1 use it too, where `rules_1` has nothing. What this code computes must never change.
"""
