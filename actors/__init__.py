"""The Ray actors of a run: one `coordinator`, and the `replica`s that it commands. Their parts are in `_internal/`.

To follow one step from `zoray train` to its commit, read in this order. A path without a package is in `_internal/`.

Down, from the command to the model:

1. `launch._internal.training.train` makes the run's folder, and `supervision/supervisor.py` keeps a coordinator alive.
2. `actors.coordinator` is the training loop. Its state machine (`zoray._core.protocol`) says who runs which pass.
3. `cluster/fleet.py` gives the pass, as bytes, to the replica's `Link` (`zoray._core.transport.base`). On Ray that is
   `cluster/processes.py`, and for a guest `guests/link.py`.
4. `cluster/server.py` gets the bytes. `actors.replica` applies the commits that came along, and lets its `Worker`
   (`zoray._core.step`) run the stages from the plan to the codec.

Up, from the gradient to the disk:

5. The reply (`zoray._core.protocol.wire`) becomes an event in the coordinator's loop.
6. With the step's last reply, the `Committer` (`zoray._core.step`) makes the commit, in a thread. Large passes stay in
   Ray's object store (`cluster/objects.py`), and summers add them (`zoray._core.transport.split_sum`).
7. The coordinator appends it to the ledger (`zoray._core.ledger.log`), and `reporting/journal.py` reports the step.

docs/design.md follows the stages inside a `Worker` and a `Committer`.
To follow a replica from its start to its first pass, read `zoray._core.transport.records` and `cluster/handshake.py`.
To follow a guest, begin with `joining/life.py`.
"""

import zoray  # noqa: F401 (its hook for the names of earlier releases must come before any module of this package)
