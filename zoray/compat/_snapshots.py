"""A snapshot that its caller waits for, as replicas wrote them before `Uploads`, and as `zoray migrate` does."""

from zoray._core.replica import Replica
from zoray._core.run.retention import remove_incomplete
from zoray._core.run.snapshot import _finish, _Part


def save(folder: str, replica: Replica, keep: int | None = None) -> int:
    """Write a replica's weights to folder/step-N and return their digest. Each of its processes writes its own part.

    Args:
        folder: Path or URI of the run's snapshots.
        keep: Number of the newest snapshots to keep, or None to keep all.

    Raises:
        OSError: The storage is full or gone.
    """
    memory = replica.memory
    digest = replica.digest()
    is_first_rank = memory.rank == 0
    memory.together(lambda: remove_incomplete(folder, replica.step) if is_first_rank else None)
    memory.together(lambda: _Part(replica).stage(folder).close())
    memory.together(lambda: _finish(folder, replica.step, memory.size, keep) if is_first_rank else None)
    return digest
