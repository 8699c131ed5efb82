"""The process of a replica, which holds the model or one shard of it.

`actor` takes the coordinator's requests. Each stage of its life builds a complete object: `loaded`, then `checked`,
then `joined`, which runs passes. The other modules are what the process needs on its machine, such as a fork server and
a watchdog.

Read `actor` first. This folder may import `zoray`, and of its neighbors `transport`, `protocol` and `membership`.
"""
