"""What runs with `data_rules: 4` or `model_rules: 4` do otherwise than today's. `lookup/versions.py` chooses it.

Do not change what this code computes: the ledgers of stored runs belong to it.
"""
