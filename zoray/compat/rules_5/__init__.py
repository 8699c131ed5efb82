"""What runs with `data_rules: 5` or `model_rules: 5` do otherwise than today's. `lookup/versions.py` chooses it.

Do not change what this code computes: the ledgers of stored runs belong to it.
"""
