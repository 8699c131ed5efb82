"""The run as a log of commits: base weights + ledger = the weights at any step.

`commits` has the records, `log` their file, and `store` the folder or bucket that keeps it.

Read `commits` first. Of the folders of `zoray`, this one may import `system`.
"""
