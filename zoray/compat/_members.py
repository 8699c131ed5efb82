"""Members that classes had in earlier releases, computed from today's. Each class names its own in `@old_members`."""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Any

from zoray._core.evaluation import LOSS, REWARD, Metric

engine = None
unset_flag = False
rewards = property(lambda self: self.metric == REWARD)
in_vllm = property(lambda self: self.task.engine_name == "vllm")
optimizer_state = property(lambda self: self.optimizer if self.optimizer.fingerprint else None)
estimator_rule = property(lambda self: resolve_name("zoray.compat._estimators:make_estimator")(self))


def metric_of(rewards: bool) -> Metric:
    """Return the metric that the flag `rewards` stood for."""
    return REWARD if rewards else LOSS


def set_aside(self: Any) -> Any:
    """Call `set_aside` of a `RunFolder`'s store."""
    return self.store.set_aside()


def run(self: Any, step: int, batch: Any, ranks: Any, checkpointing: bool = True) -> Any:
    """Return the rounded sketches of a `BackwardRunner`'s pass."""
    return resolve_name("zoray.compat._optimizers:rounded_pass")(self, step, batch, ranks, checkpointing)


def generate(self: Any, adapters: Any, rows: Any) -> tuple[list[str], int]:
    """Return the text of a `VllmServer`'s completion for each row, and the number of generated tokens."""
    with self.loaded(adapters) as names:
        ended = self._replies(names, dict(enumerate(rows)), {})
        by_row = {row: reply for some in ended for row, reply in some.items()}
    replies = [by_row[row] for row in range(len(rows))]
    texts = [reply["choices"][0]["text"].strip() for reply in replies]
    return texts, sum(reply["usage"]["completion_tokens"] for reply in replies)


def _estimator_from_flags(cls: Any) -> None:
    """Keep a `Method` subclass's estimator and the flags that once chose it in agreement."""
    flags = {"measures_curvature": "two_sided_with_curvature", "one_sided": "one_sided"}
    for flag, estimator in flags.items():
        if vars(cls).get(flag):
            cls.estimator = estimator
    for flag, estimator in flags.items():
        setattr(cls, flag, cls.estimator == estimator)


estimator_from_flags: Any = classmethod(_estimator_from_flags)
