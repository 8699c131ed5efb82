"""The Ray actors of a run: one coordinator, and the replicas that it commands.

To follow one step from `zoray train` to its commit, read in this order.

Down, from the command to the model:

1. `launch.training.train` makes the run's folder, and `launch.runtime.supervisor` keeps a coordinator at work.
2. `actors.coordinator` is the training loop. Its state machine (`zoray._core.protocol`) says who runs which pass.
3. `actors.cluster.fleet` gives the pass, as bytes, to the replica's `Link` (`zoray._core.transport.base`).
   On Ray that is `actors.cluster.processes`.
4. `actors.cluster._server` gets the bytes. `actors.replica` applies the commits that came along, and lets its `Worker`
   (`zoray._core.step`) run the stages from the plan to the codec.

Up, from the gradient to the disk:

5. The reply (`zoray._core.protocol.wire`) becomes an event in the coordinator's loop.
6. With the step's last reply, the `Committer` (`zoray._core.step`) makes the commit, in a thread.
7. The coordinator appends it to the ledger (`zoray._core.ledger.log`), and `actors.reporting.journal` reports the step.

To follow a replica from its start to its first pass, read `zoray._core.transport.records` and
`actors.cluster.handshake`.
"""

import zoray  # noqa: F401 (its hook for the names of earlier releases must come before any module of this package)
