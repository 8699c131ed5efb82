"""The decisions of a run as pure functions: (state, event, time) -> (state, actions).

`state_machine.transition` decides what is computed, and by which replica. `membership.rebalance` decides how many
replicas there are, and on which machines. The coordinator (`actors.coordinator`) carries out the actions of both.
`growth` counts the processes that a growing batch follows.

Every item and every replica has an owner, the holder of a data set. A replica runs its owner's items, and those of the
unnamed owner "", which need no data of a particular one. A run with one data set has only that owner.

One scheduler (`assign`, `shares`) serves replicas in Ray and those of guests, which differ by the values of a `member`.
`guests` says how far a run trusts the latter. `suspects` sets aside the replicas on silent machines.

Read `messages` and `state` first, then `state_machine`. It leaves to `opening` and `ahead` what work there is, to
`assign` who runs it, to `digests` and `checks` whether a replica is wrong, and to `decide` the commit.
"""
