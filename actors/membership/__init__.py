"""Elastic membership: which replicas there are, and on which machines.

`rebalancing.rebalance(state, event, now)` is a pure function that starts, replaces and ends replicas. It goes by the
`roster` of replicas and machines, each device's `machine_record` of failures, and the free `room` in the `zones`.
`actors.fleet` carries out its actions, so nothing here imports Ray.

Read `rebalancing` first. This folder may import `zoray`, and none of its neighbors.
"""
