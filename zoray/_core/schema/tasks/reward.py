"""`kind: reward`: completions that a Python function scores."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_validator, model_validator

from zoray._core.evaluation import REWARD
from zoray._core.reward_process import RewardProcess
from zoray._core.schema.rules import EngineName
from zoray._core.schema.section import invalid, key
from zoray._core.schema.tasks.base import CHAT_DESCRIPTION, FUNCTION, PromptTask, RunKeys, require_room
from zoray._core.schema.tasks.chat import Template, Variables, template_key, variables_key

_DEFAULTS = {"method": "evolution", "directions": 32, "directions_per_pass": 8}
"""SPSA's defaults. Generation costs little more for many rows than for few, so a pass has many directions."""

_GROUPS = {"samples": 8, "temperature": 1.0}
_BATCHES = {"batch_size": 4, "per_pass_batch_size": 2}
"""The defaults of a policy gradient, with `_GROUPS`."""

_ADAMW = {"adam_beta1": 0.5}
"""A short momentum: the policy changes its own gradient, and a long one overshoots toward the first rewards."""

_DEFAULTS_BY_TRAINABLE = {
    "lora": {"epsilon": 2e-2, "learning_rate": 4e-2},
    "subspace": {"epsilon": 1e-2, "learning_rate": 2e-2},
}
"""Sizes that change some completions, or all slopes would be 0. Three times LoRA's epsilon breaks them all."""


def with_prompts_as_train(task: Any) -> Any:
    """Return an unchecked section, with `train` in place of a reward task's `prompts`."""
    if isinstance(task, dict) and task.get("kind") == "reward" and "train" not in task:
        return {"train" if name == "prompts" else name: given for name, given in task.items()}
    return task


class RewardTask(PromptTask):
    """Completions that a causal language model generates for prompts, scored by a Python function (docs/reward.md).

    `prompts` is another name of `train`.
    """

    encoder = "zoray._core.data.encoders.reward:RewardEncoder"
    implementation = "zoray._core.data.tasks.reward:Reward"
    metric = REWARD
    has_targets = False
    generates = True
    reads_all_columns = True

    kind: Literal["reward"] = key(..., "What kind of task.", fixed=True)
    prompt: str = key("{prompt}", "What the model is asked, with columns in braces.", fixed=True)
    max_length: int = key(512, "Longest prompt with its completion, in tokens.", fixed=True, ge=3)
    reward: str | list[str] = key(
        ...,
        "The function that scores completions, `package.module:function`, or a list; `zoray.rewards` has some.",
        fixed=True,
    )
    reward_weights: list[float] | None = key(None, "The weight of each function in their sum. Default: 1.", fixed=True)
    max_new_tokens: int = key(64, "Most tokens of a completion.", fixed=True, ge=1)
    stop: list[Annotated[str, Field(min_length=1)]] = key(
        [], "Texts that end a completion, besides the model's own end.", fixed=True
    )
    temperature: float = key(
        0.0,
        "0 is greedy decoding; above it, completions are sampled. Default with a policy gradient: 1.",
        fixed=True,
        ge=0,
    )
    samples: int = key(
        1,
        "Completions for each prompt; TRL's `num_generations`. Several need a temperature. Default with a policy "
        "gradient: 8.",
        fixed=True,
        ge=1,
    )
    chat: bool = key(True, CHAT_DESCRIPTION, fixed=True)
    chat_template: Template = template_key()
    chat_template_kwargs: Variables = variables_key()
    engine: EngineName = key(
        "transformers",
        "What generates completions. `vllm` needs adapters (`lora` or `subspace`), and a vLLM (docs/reward.md).",
        fixed=True,
    )
    engine_args: list[str] = key([], "Further arguments of `vllm serve`, as `--quantization=awq`.", fixed=True)
    reward_timeout: float = key(60.0, "Seconds after which a call of the function is given up.", gt=0)

    @property
    def rows_per_example(self) -> int:
        """Count one row per completion."""
        return self.samples

    @property
    def sampled_tokens(self) -> int:
        return self.max_new_tokens

    @property
    def engine_name(self) -> str:
        return self.engine

    @property
    def functions(self) -> tuple[str, ...]:
        return (self.reward,) if isinstance(self.reward, str) else tuple(self.reward)

    @property
    def unrecorded(self) -> frozenset[str]:
        return super().unrecorded | ({"reward_weights"} if self.reward_weights is None else set())

    @classmethod
    def for_backprop(cls, given: dict[str, Any]) -> dict[str, Any]:
        """Return a run's unchecked keys, with the defaults of a policy gradient."""
        defaults = _BATCHES | _ADAMW if given.get("optimizer") == "adamw" else _BATCHES
        missing = {name: value for name, value in defaults.items() if given.get(name) is None}
        task = given["task"]
        return given | missing | {"task": _GROUPS | task if isinstance(task, dict) else task}

    @classmethod
    def default_loss(cls, given: Mapping[str, Any]) -> str:
        return "policy_gradient"

    @classmethod
    def defaults(cls, trainable: str) -> dict[str, Any]:
        """Default to evolution strategies, with larger perturbations than a loss needs."""
        return {**_DEFAULTS, **_DEFAULTS_BY_TRAINABLE.get(trainable, {})}

    def check(self, config: RunKeys) -> None:
        """Refuse what needs a loss."""
        if config.objective != "loss":
            what = f"The objective of a reward task is its reward, and objective is {config.objective}."
            raise invalid("objective", what, "Leave objective out.")
        if config.method_rule.estimator != "two_sided":
            what = f"Method {config.method} needs a loss, and the task has rewards."
            raise invalid("method", what, "Leave method out, or use mezo with a learning_rate.")

    def try_functions(self) -> None:
        """Import each reward function in a process of its own, as replicas will."""
        for name in self.functions:
            RewardProcess(name, self.reward_timeout, self.functions_dir).close()

    @field_validator("reward", mode="before")
    @classmethod
    def _names_functions(cls, value: Any) -> Any:
        names = value if isinstance(value, list) and value else [value]
        for name in names:
            if not (isinstance(name, str) and re.fullmatch(FUNCTION, name)):
                advice = "Write package.module:function without spaces, as in zoray.rewards:valid_json, or a list."
                raise invalid("task.reward", f"{name!r} does not name a function.", advice)
            if names.count(name) > 1:
                raise invalid("task.reward", f"{name} is named twice.", "Name it once, and use task.reward_weights.")
        return value

    @model_validator(mode="after")
    def _has_a_weight_for_each(self) -> Self:
        weights = self.reward_weights
        if weights is not None and (len(weights) != len(self.functions) or not any(weights)):
            what = f"The weights are {weights}, and the functions are {', '.join(self.functions)}."
            raise invalid("task.reward_weights", what, "Give one weight for each function, and not all 0.")
        return self

    @model_validator(mode="after")
    def _leaves_room(self) -> Self:
        if self.samples > 1 and not self.temperature:
            raise invalid("task.samples", "At temperature 0 all samples are the same.", "Set task.temperature to 1.")
        require_room(self.max_new_tokens, self.max_length)
        return self
