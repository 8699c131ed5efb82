"""Differential privacy for a row: secret randomness, exact clipped sums, and the budget. See docs/privacy.md.

Read `budget` first. Of the folders of `zoray`, this one may import `spsa`, `user_code`, `ledger`, `rewards` and
`system`.
"""
