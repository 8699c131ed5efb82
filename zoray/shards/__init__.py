"""Where a replica's weights are, and how they are updated there.

`base` has the interface of a weight store, and the resident one. `zero3` partitions each tensor with DeepSpeed,
`pipeline` gives each shard some blocks, and `streamed` brings blocks from host memory or disk. `sweeps` lets many
passes share one transfer of a block.

Read `base` first. Of the folders of `zoray`, this one may import `schema`, `privacy`, `spsa`, `user_code`, `ledger`,
`rewards` and `system`.
"""
