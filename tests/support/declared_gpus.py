"""Lets replicas train on GPUs that are only declared to Ray. They compute on the CPU, and one negates its slopes."""

import os

from tests.support import hold

_VARIABLE = "ZORAY_TEST_BAD_GPU"


def environment(bad_gpu: int) -> dict[str, str]:
    """Return the variables for such a Ray, beside those of `hold`."""
    return {_VARIABLE: str(bad_gpu), hold.HOOK: f"{__name__}.install"}


def install() -> None:
    """Prepare a worker of Ray."""
    hold.install()
    hold.after_import("actors.replica.actor", _patch)


def _patch(replica) -> None:
    from benchmarks.support.liar import negate_slopes

    join = replica.ReplicaActor.join

    def join_and_lie(actor, *arguments):
        reply = join(actor, *arguments)
        if actor.gpus() == [os.environ[_VARIABLE]]:
            negate_slopes(actor)
        return reply

    replica.RunConfig.device = "cpu"
    replica.ReplicaActor.join = join_and_lie
