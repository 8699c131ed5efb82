"""Writes a snapshot as a run does, and waits for it."""

from zoray.run.retention import remove_incomplete
from zoray.run.snapshot import _finish, _Part


def save(folder, replica, keep=None):
    """Return the digest of the weights. Each process of a sharded replica writes its own part."""
    memory = replica.memory
    digest = replica.digest()
    is_first_rank = memory.rank == 0
    memory.together(lambda: remove_incomplete(folder, replica.step) if is_first_rank else None)
    memory.together(lambda: _Part(replica).stage(folder).close())
    memory.together(lambda: _finish(folder, replica.step, memory.size, keep) if is_first_rank else None)
    return digest
