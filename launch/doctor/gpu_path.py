"""Reports whether a trial replica's passes get a GPU's fused kernels and CUDA graphs. A run goes on without either."""

from __future__ import annotations

from zoray.errors import ResourceError
from zoray.plurals import counted
from zoray.step.step import Worker

_STEPS = 64
"""Steps among whose passes buckets can come again."""


def check_fused_kernels(worker: Worker) -> str:
    """Check that the self-check has confirmed each kernel that the model has a use for."""
    faults = worker.replica.gpu_path.faults
    if failed := [f"{kernel} ({fault})" for kernel, fault in faults.items() if fault]:
        what = f"Passes would be correct, but slower, without the kernels for {'; '.join(failed)}."
        raise ResourceError(what, advice="install liger-kernel, a C compiler and Python's headers")
    return f"the self-check confirms {', '.join(faults)}" if faults else "this kind of run uses none"


def check_graphs(worker: Worker) -> str:
    """Capture the first passes as a run does, and check that each replay has the bits of the eager pass."""
    graphs = worker.replica.gpu_path.graphs
    worker.rehearse(range(_STEPS))
    if graphs.fault:
        what = f"Passes would be correct, but several times as slow on short rows, because {graphs.fault}."
        raise ResourceError(what, advice="the run needs no change; if the model is a common one, please report it")
    if not graphs.captured:
        return "this run's passes are not captured (docs/gpus.md says which are)"
    return f"the replays of {counted(graphs.captured, 'graph')} have the eager bits on other batches"
