"""Gives each replica on Ray the imitation of CUDA, for GPUs that are only declared to Ray."""

from functools import cache

from tests.support import hold


def environment() -> dict[str, str]:
    """Return the variables for such a Ray, beside those of `hold`."""
    return {hold.HOOK: f"{__name__}.install"}


def install() -> None:
    """Prepare a worker of Ray."""
    hold.install()
    hold.after_import("actors.replica.actor", _patch)


def _patch(replica) -> None:
    start = replica.ReplicaActor.__init__

    def start_on_gpu(actor):
        start(actor)
        _imitate()

    replica.ReplicaActor.__init__ = start_on_gpu


@cache
def _imitate() -> None:
    from tests.support import imitated_cuda

    imitated_cuda.install()
