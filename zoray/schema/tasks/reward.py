"""`kind: reward`: completions that a Python function, an environment, a judge or a teacher scores."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import (
    Field,
    ValidationInfo,
    field_validator,
    model_validator,
)

from zoray.ledger.evaluation import REWARD
from zoray.schema.engines import EngineName
from zoray.schema.section import invalid, key, listed
from zoray.schema.tasks.base import CHAT_DESCRIPTION, FUNCTION, PromptTask, RunKeys, require_room
from zoray.schema.tasks.chat import Template, Variables, template_key, variables_key
from zoray.system.sandbox import require_sandbox
from zoray.user_code.functions import is_model, models_of, short_name
from zoray.user_code.toolbox import Toolbox

_EPISODE_LENGTH = 2048
"""Default `max_length` of an episode, with all its turns and replies."""

_OF_EPISODES = ("max_turns", "max_reply_tokens", "response_template", "tool_timeout")

_NAME_ADVICE = {
    "reward": "Write package.module:function, as in zoray.rewards:valid_json, or a model's folder, or a list.",
    "judge": "Write package.module:function without spaces, as in zoray.rewards:llm_judge.",
    "tools": "Write a list of package.module:function, without spaces.",
    "environment": "Write package.module:Class, without spaces.",
}


def with_prompts_as_train(task: Any) -> Any:
    """Return an unchecked section, with `train` in place of a reward task's `prompts`."""
    if isinstance(task, dict) and task.get("kind") == "reward" and "train" not in task:
        return {"train" if name == "prompts" else name: given for name, given in task.items()}
    return task


class RewardTask(PromptTask):
    """Completions that a causal language model generates for prompts, scored by a Python function (docs/reward.md).

    `prompts` is another name of `train`.
    """

    metric = REWARD
    has_targets = False
    generates = True
    can_answer = True
    reads_all_columns = True

    kind: Literal["reward"] = key(..., "What kind of task.", fixed=True)
    prompt: str = key("{prompt}", "What the model is asked, with columns in braces.", fixed=True)
    max_length: int = key(
        512,
        "Longest prompt with its completion, in tokens. The default rises to cover the longest prompt. With tools or "
        "an environment: 2,048.",
        fixed=True,
        ge=3,
    )
    reward: str | list[str] | None = key(
        None,
        "The function that scores completions, `package.module:function`, or a reward model, or a list; "
        "`zoray.rewards` has some. Needed unless a judge, an environment or a teacher scores them.",
        fixed=True,
    )
    reward_weights: list[float] | None = key(None, "The weight of each function in their sum. Default: 1.", fixed=True)
    judge: str | None = key(
        None,
        "A function that compares two completions of a prompt, or ranks all of them (docs/reward.md).",
        fixed=True,
    )
    tools: list[str] = key([], "Functions that the model may call, each `package.module:function`.", fixed=True)
    environment: str | None = key(
        None, "A class, `package.module:Class`, or another callable that makes an episode's environment.", fixed=True
    )
    max_turns: int = key(8, "With tools or an environment: most turns of the model in an episode.", fixed=True, ge=1)
    max_reply_tokens: int = key(
        512, "Most tokens of a tool's or an environment's reply; a longer one is cut.", fixed=True, ge=1
    )
    response_template: dict[str, Any] | None = key(
        None,
        "How transformers parses the model's tool calls. Default: the tokenizer's, or a known format that fits the "
        "chat template.",
        fixed=True,
    )
    tool_timeout: float = key(
        60.0, "Seconds after which an episode whose tool or environment has not returned is given up.", gt=0
    )
    max_new_tokens: int = key(
        64,
        "Most tokens of a completion, or of each turn of an episode. Default for a model that thinks: 2,048.",
        fixed=True,
        ge=1,
    )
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
        "What generates completions. `vllm` needs `lora`, `calibrated` or `subspace`, and a vLLM (docs/reward.md).",
        fixed=True,
    )
    engine_args: list[str] = key([], "Further arguments of `vllm serve`, as `--quantization=awq`.", fixed=True)
    reward_timeout: float = key(60.0, "Seconds after which a call of a reward function or judge is given up.", gt=0)
    unsandboxed_code: bool = key(
        False,
        "Whether `zoray.rewards:tests` runs the model's code without a sandbox, so that it can read and delete your "
        "files, and use the network. Needed where bubblewrap does not work (docs/reward.md).",
    )

    @property
    def rows_per_example(self) -> int:
        """Count one row per completion."""
        return self.samples

    @property
    def sampled_tokens(self) -> int:
        if not self.has_turns:
            return self.max_new_tokens
        replies = (self.max_turns - 1) * self.max_reply_tokens
        return min(self.max_length - 1, self.max_turns * self.max_new_tokens + replies)

    @property
    def engine_name(self) -> str:
        return self.engine

    @property
    def functions(self) -> tuple[str, ...]:
        rewards = [name for name in listed(self.reward) if name not in models_of(self)]
        return (*rewards, *listed(self.environment), *listed(self.judge), *self.tools, *self.metrics)

    @property
    def reward_names(self) -> tuple[str, ...]:
        return (*map(short_name, listed(self.reward)), *listed(self.environment), *listed(self.judge))

    @property
    def has_turns(self) -> bool:
        """Return whether a sample is an episode, in which tools or an environment reply to the model."""
        return bool(self.tools or self.environment)

    @property
    def toolbox(self) -> Toolbox:
        """Return the code that an episode calls."""
        return Toolbox(tuple(self.tools), self.environment, self.functions_dir)

    @classmethod
    def default_loss(cls, given: Mapping[str, Any]) -> str:
        return "policy_gradient"

    def check(self, config: RunKeys) -> None:
        """Refuse a run in which nothing scores the completions."""
        self._check_metrics(config)
        if not config.reward_names:
            advice = "Name a function in task.reward; or give task.judge, task.environment or teacher."
            raise invalid("task.reward", "The key task.reward is missing.", advice)

    def try_functions(self) -> None:
        """Refuse to run the model's code if this machine has no sandbox for it."""
        super().try_functions()
        if "zoray.rewards:tests" in listed(self.reward) and not self.unsandboxed_code:
            require_sandbox()

    @model_validator(mode="before")
    @classmethod
    def _has_room_for_turns(cls, value: Any) -> Any:
        has_turns = isinstance(value, dict) and (value.get("tools") or value.get("environment"))
        return {"max_length": _EPISODE_LENGTH} | value if has_turns else value

    @model_validator(mode="after")
    def _keys_of_episodes_apply(self) -> Self:
        for name in () if self.has_turns else _OF_EPISODES:
            if getattr(self, name) != RewardTask.model_fields[name].default:
                what = f"task.{name} is a key of episodes, and the task has neither tools nor an environment."
                raise invalid(f"task.{name}", what, "Leave it out, or give task.tools or task.environment.")
        return self

    @field_validator(*_NAME_ADVICE, mode="before")
    @classmethod
    def _names_code(cls, value: Any, info: ValidationInfo) -> Any:
        field = str(info.field_name)
        if field == "tools":
            value = [] if value is None else [value] if isinstance(value, str) else value
        if value == cls.model_fields[field].default:
            return value
        names = value if isinstance(value, list) and value and field in ("reward", "tools") else [value]
        for name in names:
            if not (isinstance(name, str) and (re.fullmatch(FUNCTION, name) or (field == "reward" and is_model(name)))):
                kind = "class" if field == "environment" else "function"
                raise invalid(f"task.{field}", f"{name!r} does not name a {kind}.", _NAME_ADVICE[field])
            if sum(short_name(str(other)) == short_name(name) for other in names) > 1:
                advice = "Name it once, and use task.reward_weights." if field == "reward" else "Name it once."
                raise invalid(f"task.{field}", f"{short_name(name)} is named twice.", advice)
        return value

    @model_validator(mode="after")
    def _has_a_weight_for_each(self) -> Self:
        weights = self.reward_weights
        functions = listed(self.reward)
        if weights is not None and (len(weights) != len(functions) or not any(weights)):
            what = f"The weights are {weights}, and the functions are {', '.join(functions) or 'none'}."
            raise invalid("task.reward_weights", what, "Give one weight for each function, and not all 0.")
        return self

    @model_validator(mode="after")
    def _leaves_room(self) -> Self:
        if self.samples > 1 and not self.temperature:
            raise invalid("task.samples", "At temperature 0 all samples are the same.", "Set task.temperature to 1.")
        require_room(self.max_new_tokens, self.max_length)
        return self
