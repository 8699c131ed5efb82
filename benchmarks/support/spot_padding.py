"""Makes each of Zoray's passes take `PASS_SECONDS`. Ray imports this in its workers, so the run file is plain."""

from __future__ import annotations

import sys

from benchmarks.support.spot_work import as_long_as_a_pass

# Replicas are forks, which have this module already. Other workers should not pay for its import.
if step := sys.modules.get("zoray.step.step"):
    step.Worker.run_pass = as_long_as_a_pass()(step.Worker.run_pass)
