"""The *interim evaluations* of a run without `eval_steps`. Any of them may find the best step."""

from __future__ import annotations

import math

from zoray.schema import RunConfig

_MOST = 9
"""With the evaluation at the end, that makes one after each tenth of the run."""

_SHARE = 0.1
"""Most tokens of all interim evaluations, as a share of the tokens that the run trains on."""


def has_interim_evaluations(config: RunConfig) -> bool:
    """Return whether a run may have them. Rewards and judges may cost money, and hidden data tell no lengths.

    The functions of `task.metrics` are no obstacle: they are there to find the best step.
    """
    calls_code = any(name not in (config.optimizer, *config.task.metrics) for name in config.functions)
    calls_code |= bool(set(config.task.metrics) & set(config.reward_names))
    return config.eval_steps is None and not (calls_code or config.hides_data)


def interim_steps(config: RunConfig, tokens_per_example: float, eval_tokens: float) -> int | None:
    """Return the steps between interim evaluations, or None if there are none. Each reads `eval_tokens`."""
    if not (eval_tokens > 0 and has_interim_evaluations(config)):
        return None
    planned = config.max_steps * config.plan.examples * tokens_per_example
    count = math.floor(min(_MOST, _SHARE * planned / eval_tokens))
    return math.ceil(config.max_steps / (count + 1)) if count > 0 else None
