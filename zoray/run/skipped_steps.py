"""Takes back the skipped steps at the end of a ledger, so that a resume computes them again.

A faulty machine and a divergence leave the same ledger. Only computing the steps again tells them apart.
"""

from __future__ import annotations

from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

_SUSPECT_STEPS = 5
"""Steps before the skipped ones that are taken back too. They may lack passes, or have ruined the weights."""


def step_to_resume(ledger: Ledger, folder: RunFolder, config: RunConfig) -> int:
    """Return the first step that a resume computes. Unless the last step was skipped, that is the ledger's next."""
    step = ledger.next_step
    if config.privacy:  # its key has paid for the skipped steps, and would pay again on other weights
        return step
    while step > ledger.floor_step and not next(ledger.commits(step - 1, step)).applied:
        step -= 1
    if step == ledger.next_step:
        return step
    earliest = max(ledger.floor_step, step - _SUSPECT_STEPS)
    if len(config.task.functions) == len(config.task.metrics):  # metrics change no step
        return earliest
    # A reward may have been edited, or cost money, so a step that had all its passes stays.
    incomplete = {row.get("step") for row in folder.sample("steps") if row.get("nonfinite")}
    while step > earliest and step - 1 in incomplete:
        step -= 1
    return step


def take_back_skipped(ledger: Ledger, folder: RunFolder, config: RunConfig) -> None:
    """Remove the commits from `step_to_resume` on, and add that to the ledger's warnings."""
    end = ledger.next_step
    step = step_to_resume(ledger, folder, config)
    if step == end:
        return
    # The snapshot of `step` itself may have the faulty replica's weights. Without its digest, no replica loads it.
    # This comes first, because after the cut nothing shows the fault.
    folder.forget("digests", max(ledger.floor_step, step - 1))
    ledger.cut(step)
    ledger.warnings.append(f"the run had skipped its last step, {end}, so it goes back to step {step}")
