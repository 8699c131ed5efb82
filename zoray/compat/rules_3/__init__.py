"""What runs with `data_rules: 3` or `model_rules: 3` do otherwise than today's. `lookup/versions.py` chooses it.

Do not change what this code computes: the ledgers of stored runs belong to it.
"""
