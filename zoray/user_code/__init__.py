"""Finds and runs the user's code: rewards, judges, tools and environments. Nothing here imports torch or Ray.

`functions` imports that code, and `variables` finds the state that it keeps. `host` runs it in a process of its own,
whose main module is `server`. `rewards`, `judges` and `tools` each have both ends of one kind of request: what a
replica asks, and what that process does.

Read `functions` first. Of the folders of `zoray`, this one may import `ledger`, `rewards` and `system`.
"""
