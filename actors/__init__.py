"""The Ray actors of a run: one `coordinator`, and the `replica`s that it commands.

A replica is a copy of the model that runs *passes* (micro-batches). The coordinator assigns the passes, and combines
their results into a *commit*, the update that every replica applies.

To follow one step from `zoray train` to its commit, read in this order. A path without a package is in this one.

Down, from the command to the model:

1. `launch.training.train` makes the run's folder, and `coordinator/supervision/` keeps a coordinator alive.
2. `coordinator/loop.py` is the training loop. `protocol/` says who runs which pass.
3. `fleet/dispatch.py` sends the request, as bytes, through the replica's `Link` (`transport/link.py`). On Ray that is
   `cluster/processes.py`, and for a guest (a machine outside the cluster) `guests/link.py`.
4. `cluster/server.py` receives the request. `replica/joined.py` applies the commits that came with it, and lets its
   `Worker` (`zoray.step.step`) compute and encode the pass's gradient.

Up, from the gradient to the disk:

5. The reply (`protocol/wire.py`) becomes an event in the coordinator's loop.
6. After the step's last reply, the `Committer` (`zoray.step.step`) makes the commit, in a thread. Large gradients stay
   in Ray's object store (`cluster/objects.py`), where the *reducers* add them (`transport/split_sum.py`).
7. The coordinator appends the commit to the ledger (`zoray.ledger.log`), and `metrics/journal.py` logs the step.

docs/design.md follows the stages inside a `Worker` and a `Committer`.
To follow a replica from its start to its first pass, read `transport/records.py` and `fleet/joining.py`.
To follow a guest, begin with `launch.joining.life`. This package may import `zoray` and Ray, and not `launch`.
"""
