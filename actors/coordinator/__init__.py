"""The coordinator: the one process that hands out passes (micro-batches) and writes commits. It holds no weights.

`coordinator` is the actor. `opening` reads the ledger and makes the first state, `loop` trains from there, and
`controls` carries out `zoray scale`. `supervision` replaces a coordinator that dies.

Read `loop` first. This folder may import `zoray`, and all its neighbors.
"""
