"""The Ray actors of a run: one coordinator, and the replicas that it commands.

To follow one step from `zoray train` to its commit, read in this order.

Down, from the command to the model:

1. `launch.training.train` makes the run's folder, and `launch.runtime.supervisor` keeps a coordinator at work.
2. `actors.coordinator` is the training loop. It asks `zoray._core.protocol.state_machine` which replica runs which pass.
3. `actors.cluster.fleet` and `actors.cluster.dispatch` send the pass to the replica's processes.
4. `actors.replica` applies the commits that came with it, and lets an estimator (`zoray._core.gradients`) measure slopes.

Up, from the slopes to the disk:

5. The reply, a byte or less for each slope (`zoray._core.protocol.wire`), becomes an event in the coordinator's loop.
6. With the step's last reply, `zoray._core.protocol.decide` has the commit made in a thread.
7. The coordinator appends it to the ledger (`zoray._core.ledger.log`), and `actors.reporting.journal` reports the step.
"""

import zoray  # noqa: F401 (its hook for the names of earlier releases must come before any module of this package)
