"""Lets a function take the parameters of an earlier release too. It names its adapter in `@old_signature`."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from zoray._core.evaluation import LOSS, REWARD
from zoray._core.methods.base import Method

Function = Callable[..., Any]


def either(
    earlier: Function, current: Function, when: Callable[[Mapping[str, Any]], bool] = lambda _: True
) -> Function:
    """Return a function that calls `earlier` if the arguments fit it and `when` accepts them, and else `current`."""
    signature = inspect.signature(earlier)

    @functools.wraps(current)
    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            is_earlier = when(signature.bind(*arguments, **keywords).arguments)
        except TypeError:
            is_earlier = False
        return (earlier if is_earlier else current)(*arguments, **keywords)

    vars(call)["_forms"] = [earlier, current]  # for the check of released signatures
    return call


def settings_with_directions(current: Function) -> Function:
    """Let `Settings` take the keys of SPSA in place of an estimator."""

    def earlier(
        self: object,
        max_steps: int,
        directions: int,
        learning_rate: Callable[[int], float],
        directions_per_pass: int = 1,
        method: Method | None = None,
        weight_decay: float = 0.0,
        eval_steps: int | None = None,
        eval_batches: int = 0,
        save_steps: int | None = None,
        snapshot_patience: float = 0.0,
        keeps_batches: bool = False,
        rewards: bool = False,
        compiles: bool = False,
    ) -> None:
        from zoray._core.methods.descent import Mezo
        from zoray.compat._registries import ESTIMATOR_VARIANTS

        method = method or Mezo()
        current(
            self,
            max_steps=max_steps,
            committer=ESTIMATOR_VARIANTS[method.estimator](directions, directions_per_pass, method),
            learning_rate=learning_rate,
            weight_decay=weight_decay,
            eval_steps=eval_steps,
            eval_batches=eval_batches,
            save_steps=save_steps,
            snapshot_timeout=snapshot_patience,
            keeps_batches=keeps_batches,
            metric=REWARD if rewards else LOSS,
            compiles=compiles,
        )

    return either(earlier, current, when=lambda given: isinstance(given["directions"], int))


def settings_without_header(current: Function) -> Function:
    """Accept `settings(config, eval_batches)`: SPSA needs nothing from a ledger's header."""
    return either(lambda config, eval_batches: current(config, eval_batches, {}), current)


def rewarded_of_functions(current: Function) -> Function:
    """Let `Rewarded` take a generator and the names of reward functions, in place of a player and scorers."""

    def earlier(
        self: object,
        generator: Any,
        name: Any,
        seconds: float,
        folder: str | None = None,
        weights: list[float] | None = None,
        rules: int = 3,
    ) -> None:
        from zoray._core.rollouts.player import Player
        from zoray._core.rollouts.reward_function import RewardFunction
        from zoray._core.rollouts.scoring import Scoring

        names = [name] if isinstance(name, str) else list(name)
        pairs = zip(names, weights or [1.0] * len(names), strict=True)
        scorers = [RewardFunction(function, seconds, folder, weight, rules) for function, weight in pairs]
        current(self, Player(generator), Scoring(scorers, names, rules))

    def oldest(self: object, write: Any, name: str, seconds: float) -> None:
        earlier(self, write, name, seconds)

    call = either(earlier, either(oldest, current))
    vars(call)["_forms"] = [earlier, oldest, current]
    return call


def can_pack_without_trial(current: Function) -> Function:
    """Accept `BackwardRunner.can_pack(batch)`."""

    def earlier(self: object, batch: Any) -> Any:
        from zoray._core.rollouts.row_cache import follows_trees

        return current(self, batch, follows_trees)

    return either(earlier, current)
