"""What runs with `data_rules: 1` or `model_rules: 1` do otherwise than today's. `lookup/versions.py` chooses it.

Their ledgers hold digests of the tokens and of the first weights, so what this code computes must never change.
"""
