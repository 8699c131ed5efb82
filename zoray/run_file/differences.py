"""The table of what Zoray does otherwise than TRL on purpose. The preview, `init --from` and the manual print it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from zoray.schema import RunConfig


@dataclass(frozen=True)
class Difference:
    """One intended difference.

    Attributes:
        name: Name by which the comparison with TRL excuses a result.
        trl: What TRL does, as a sentence.
        zoray: What Zoray does, and the key that changes it, if there is one.
        applies: Function that returns whether a run's keys let it differ.
        rows: The data that it takes besides. `some` is what few data sets have, or what the run itself reports.
    """

    name: str
    trl: str
    zoray: str
    applies: Callable[[RunConfig], bool]
    rows: Literal["any", "chats", "some"] = "any"

    def __str__(self) -> str:
        return f"{self.zoray} {self.trl}"


def _is_sft(config: RunConfig) -> bool:
    return config.task.kind == "causal_lm"


def _is_sft_or_dpo(config: RunConfig) -> bool:
    return _is_sft(config) or config.loss == "dpo"


def _has_prompt(config: RunConfig) -> bool:
    return _is_sft_or_dpo(config) and getattr(config.task, "prompt", None) is not None


def _has_documents(config: RunConfig) -> bool:
    return _is_sft(config) and not _has_prompt(config) and getattr(config.task, "text_column", None) == "text"


def _may_chat(config: RunConfig) -> bool:
    """Return whether the rows may have messages. The keys do not tell, but for the column `text`."""
    return _is_sft_or_dpo(config) and not _has_documents(config)


def _samples(config: RunConfig) -> bool:
    return config.task.kind == "reward"


def _may_chat_or_samples(config: RunConfig) -> bool:
    return _may_chat(config) or _samples(config)


def _has_environment(config: RunConfig) -> bool:
    return bool(getattr(config.task, "environment", None))


def _is_grpo(config: RunConfig) -> bool:
    """Return whether rewards make a policy gradient, as a teacher alone does not."""
    return _samples(config) and config.estimator == "backprop" and bool(config.task.reward_names)


def _has_turns(config: RunConfig) -> bool:
    return bool(getattr(config.task, "has_turns", False))


DIFFERENCES: tuple[Difference, ...] = (
    Difference(
        "assistant_turns",
        "TRL trains on all messages, unless `assistant_only_loss` is set.",
        "Only the assistant's turns are trained.",
        lambda config: _is_sft(config) and _may_chat(config),
        "chats",
    ),
    Difference(
        "as_generated",
        "TRL renders a chat once, as history.",
        "Each trained turn follows its own generation prompt, and keeps its reasoning.",
        _may_chat,
        "chats",
    ),
    Difference(
        "thinking_by_data",
        "TRL leaves it to the template.",
        "In SFT and DPO, `enable_thinking` is on only for replies with reasoning, unless you set it.",
        _may_chat,
        "chats",
    ),
    Difference(
        "end_of_turn",
        "TRL also trains on what follows it.",
        "A turn is trained through its stop token, which is added if missing.",
        _may_chat,
        "some",
    ),
    Difference(
        "message_forms",
        "TRL passes messages on as they are.",
        "Roles, reasoning and tool calls are spelled as the template takes them.",
        _may_chat_or_samples,
        "some",
    ),
    Difference(
        "chat_columns",
        "TRL ignores them.",
        "The columns `system` and `history`, and with rewards `tools`, `documents` and `chat_template_kwargs`, reach "
        "the template.",
        _may_chat_or_samples,
        "some",
    ),
    Difference(
        "continued_turn",
        "TRL starts a second turn.",
        "A completion continues the assistant's message that ends its prompt.",
        lambda config: _has_prompt(config) or _samples(config),
        "some",
    ),
    Difference(
        "prompt_once", "TRL reads it twice.", "A prompt that the completions repeat is read once.", _has_prompt, "some"
    ),
    Difference(
        "prompt_tokens",
        "TRL lets one token span both.",
        "A completion begins behind the tokens that its plain prompt has in a prediction.",
        lambda config: _is_sft(config) and _has_prompt(config),
        "some",
    ),
    Difference(
        "shared_words",
        "TRL ends it at any character.",
        "The implicit prompt of a pair ends with the last shared word.",
        lambda config: config.loss == "dpo" and not _has_prompt(config),
        "some",
    ),
    Difference(
        "special_tokens_once",
        "TRL may repeat them.",
        "A text with its BOS or EOS token gets no second one.",
        lambda config: _is_sft_or_dpo(config) or _samples(config),
        "some",
    ),
    Difference(
        "fixed_date",
        "TRL gives it today's.",
        "A chat template gets the date 26 July 2024.",
        _may_chat_or_samples,
        "some",
    ),
    Difference(
        "long_rows",
        "TRL cuts the end at 1,024 tokens, and drops a row that is then all prompt.",
        "Rows stay whole by default. Beyond a given `task.max_length`, a long prompt loses its beginning first.",
        _may_chat,
        "some",
    ),
    Difference(
        "packed_documents",
        "TRL cuts each one, unless `packing` is set.",
        "Documents are joined, and split into sequences of `task.max_length`.",
        _has_documents,
    ),
    Difference(
        "context_columns",
        "TRL reads only `prompt`.",
        "A column `input` or `context` follows the prompt, unless `task.prompt` is `{prompt}`.",
        lambda config: (getattr(config.task, "prompt", None) or "").lower().startswith("{prompt}{% if"),
    ),
    Difference(
        "tokenized_rows",
        "TRL trains on `input_ids` and `labels`.",
        "Texts are tokenized anew, and rows with tokens alone are refused.",
        _is_sft,
        "some",
    ),
    Difference(
        "eval_loss",
        "TRL's is one over tokens.",
        "The eval loss is a mean over examples.",
        lambda config: _is_sft(config) and config.task.held_out is not None,
    ),
    Difference(
        "text_prompts",
        "TRL continues it.",
        "With rewards, a text prompt goes into the chat template, unless `task.chat` is false.",
        lambda config: _samples(config) and getattr(config.task, "chat", False),
    ),
    Difference(
        "unscaled_advantages",
        "TRL's default is `group`.",
        "Advantages are not divided by their standard deviation, unless `scale_rewards` is set.",
        lambda config: _is_grpo(config) and config.scale_rewards == "none",
    ),
    Difference(
        "summed_tokens",
        "TRL's default divides by the step's tokens.",
        "A completion's tokens are summed, as with `loss_type: dr_grpo`.",
        lambda config: _is_grpo(config) or config.teacher is not None,
    ),
    Difference(
        "greedy_evaluation",
        "TRL samples them.",
        "Held-out completions for a reward are decoded greedily.",
        lambda config: _is_grpo(config) and config.task.held_out is not None,
    ),
    Difference(
        "vllm_ratio",
        "TRL's default weighs whole completions.",
        "With vLLM, each token has an importance ratio, capped at 2.",
        lambda config: _is_grpo(config) and config.task.engine_name == "vllm",
    ),
    Difference(
        "failed_rewards",
        "TRL stops, and takes NaN for `None`.",
        "A completion whose reward raises an error or is NaN is left out.",
        _samples,
        "some",
    ),
    Difference(
        "trainer_arguments",
        "TRL gives all three.",
        "A reward gets no `trainer_state`, and its `log_extra` and `log_metric` record nothing.",
        _samples,
        "some",
    ),
    Difference(
        "reward_columns",
        "TRL keeps types, and hides `prompt` and `completion`.",
        "A reward gets `answers` and all columns, with dates as text.",
        _samples,
        "some",
    ),
    Difference("own_template", "TRL may patch it.", "Tools leave the chat template unchanged.", _has_turns, "some"),
    Difference(
        "episode_limits",
        "TRL bounds all turns and replies together.",
        "`task.max_new_tokens` bounds each turn, and `task.max_turns` their number.",
        _has_turns,
    ),
    Difference(
        "tool_results",
        "TRL gives lists to the template, puts `async` tools last, and may misname results.",
        "The model reads `str()` of each result as plain text, in order, up to `task.max_reply_tokens`.",
        _has_turns,
    ),
    Difference(
        "malformed_calls",
        "TRL ends the episode.",
        "After a malformed call, or text that looks like a call, the model reads an error.",
        _has_turns,
    ),
    Difference(
        "call_formats",
        "TRL reads one form, and may strip them.",
        "Calls are read in their makers' other forms too, and arguments keep their white space.",
        _has_turns,
        "some",
    ),
    Difference("step_text", "TRL makes it a tool.", "`step(text)` gets each turn.", _has_environment, "some"),
    Difference(
        "group_seed",
        "TRL lets each draw another task.",
        "A group's episodes share the seed of `reset`.",
        _has_environment,
    ),
    Difference(
        "sampled_distillation",
        "TRL sums over the whole vocabulary.",
        "A teacher scores only the sampled tokens.",
        lambda config: config.teacher is not None,
    ),
    Difference(
        "rewarded_distillation",
        "TRL only logs it.",
        "An environment's `get_reward` adds to a teacher's advantages.",
        lambda config: config.teacher is not None and _has_environment(config),
    ),
)


def differences_of(config: RunConfig) -> list[Difference]:
    """Return the entries that apply to a run."""
    return [difference for difference in DIFFERENCES if difference.applies(config)]


def differences_to_show(config: RunConfig, has_chats: bool = True) -> list[Difference]:
    """Return the entries that apply to a run's usual rows. `has_chats` is whether any row may be a chat."""
    shown = ("any", "chats") if has_chats else ("any",)
    return [difference for difference in differences_of(config) if difference.rows in shown]
