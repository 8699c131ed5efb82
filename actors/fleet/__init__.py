"""The coordinator's hold on its replicas, on any transport.

`fleet` starts and ends replicas as `actors.membership` decides. `joining` brings a new one to the run's step,
`dispatch` sends it work, and `stalls` tells a slow one from a stuck one.

Read `fleet` first. This folder may import `zoray`, and all its neighbors but `coordinator`, `guests` and `cluster`.
"""
