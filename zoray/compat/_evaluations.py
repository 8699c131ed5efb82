"""The digests under which earlier releases stored evaluations with a built-in reward or judge."""

from __future__ import annotations

import hashlib
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING

from zoray._core.schema.tasks.reward import RewardTask
from zoray._core.user_code.functions import digest_of_sources, sources_of

if TYPE_CHECKING:
    from zoray._core.data.base import Task


def earlier_digests(task: Task) -> list[str]:
    """Return the other values that `task.eval_digest` had for the same data and the same code of the user's."""
    if task._held_out is None or not isinstance(task.settings, RewardTask):
        return []
    functions = [sources_of(name, "task", task.settings.functions_dir) for name in task.settings.functions]
    digests = set()
    for released in tomllib.loads(Path(__file__).with_name("hashed_sources.toml").read_text("utf-8")).values():
        identity = task.objective.identity
        for sources in functions:
            earlier = {module: released.get(module, source) for module, source in sources.items()}
            identity = identity.replace(digest_of_sources(sources), digest_of_sources(earlier))
        if identity != task.objective.identity:
            digests.add(
                hashlib.sha256(f"{task._held_out.digest} {task.eval_size} {identity}".encode()).hexdigest()[:16]
            )
    return sorted(digests)
