"""Scores of a model's outputs, which SPSA can maximize in place of minimizing the loss.

Probes need values, not gradients, so accuracy or F1 of generated text will do (Malladi et al. 2023, section 3.3). What
a score function is given depends on the task:

| task | outputs | batch |
|---|---|---|
| classification with a head | logits (rows, classes) | the whole batch |
| causal LM | logits (rows, T, vocabulary) | the whole batch |
| candidates | mean log-likelihoods (examples, candidates); -inf: none | `labels`: the right one |
| generated text | list of texts | `references`: a list of right answers for each |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from zoray.errors import ConfigError, NumericsError, RunError
from zoray.rewards import overlap


@dataclass(frozen=True, slots=True)
class Score:
    """One number per example, computed from a model's outputs; higher is better.

    Attributes:
        name: Its name in a run file.
        function: Function from (outputs, batch) to a number per example. None: whether the likeliest choice is right.
        maximum: Best score. Training minimizes this minus the score.
        identity: Digest that tells a user's function from one of the same name with another source.
    """

    name: str
    function: Callable[[Any, Mapping[str, Any]], Any] | None = None
    maximum: float = 1.0
    identity: str = ""

    def values(self, outputs: Any, batch: Mapping[str, Any], examples: int) -> torch.Tensor:
        """Return what the function returns, float64 (examples,) on the CPU.

        Raises:
            RunError: The function fails. On another machine it may not.
            ConfigError: It does not return one number per example.
            NumericsError: A number is not finite.
        """
        assert self.function is not None
        try:
            values = torch.as_tensor(self.function(outputs, batch), dtype=torch.float64).cpu()
        except Exception as error:
            what = f"{self.name} fails: {type(error).__name__}: {error}"
            advice = "it is called with (outputs, batch); see docs/tasks.md for what they are"
            raise RunError(what, where="objective", advice=advice) from error
        if values.shape != (examples,):
            what = f"{self.name} returns numbers of shape {tuple(values.shape)} for {examples} examples."
            raise ConfigError(what, where="objective", advice="return one number per example, in their order")
        if not bool(values.isfinite().all()):
            wrong = values[~values.isfinite()][0]
            raise NumericsError(f"{self.name} returns {wrong}.", where="objective", advice="return finite numbers")
        return values


ACCURACY = Score("accuracy")

F1 = Score("f1", lambda texts, batch: overlap(texts, batch["references"]))
"""Overlap of texts with the right answers."""
