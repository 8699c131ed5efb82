"""Writes the code of a model card that goes from raw rows to answers. The templates beside this file have its text."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from pathlib import Path
from pprint import pformat
from typing import Any

import torch
from jinja2 import Environment, FileSystemLoader, Template

from zoray.data.chat.parser import AFTER_THOUGHT
from zoray.data.chat.renderer import Renderer, TemplateSource
from zoray.data.chat.turns import ROLES
from zoray.data.encoders.masked import MaskedEncoder
from zoray.data.prompting import own_template, stop_tokens_of
from zoray.data.tokens import closes_texts, token_ids
from zoray.errors import DataError
from zoray.ledger.header import Header
from zoray.model.weights.masked import is_masked
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.model.weights.source import padding_id
from zoray.run.usage.conventions import (
    class_names,
    completion_length,
    context_length,
    end_of_thought,
    few_shot_length,
    input_length,
    merges_white_space,
    pair_separator,
    reads_text_as_message,
    stop_texts,
    surplus_space,
    with_prompt,
    writes_turns,
)
from zoray.run.usage.generation import off_in_sampler
from zoray.schema import RunConfig
from zoray.schema.prompt import MASK, columns, evaluate, optional_columns, render, sole_expression
from zoray.schema.tasks.supervised import ClassificationTask, GenerationTask, LabelWordsTask, MultipleChoiceTask
from zoray.schema.traits import Trait


@dataclass(frozen=True)
class Code:
    """Python that defines `predict(rows)`, given the names `torch`, `model` and `tokenizer`.

    Attributes:
        kind: `head`, `masked`, `choices` or `completion`.
        definitions: The imports, constants and functions. Running them needs no model.
        example: A row with a placeholder in each column.
        fits_example: Whether the prompt takes these placeholders.
        generates: Whether it also defines `generate(prompts)`.
    """

    kind: str
    definitions: str
    example: dict[str, Any]
    fits_example: bool
    generates: bool

    def encoder(self, tokenizer: Any) -> Any:
        """Return the code's function from a row to its tokens."""
        return self.definitions_with(None, tokenizer)["prompt_tokens" if self.kind == "completion" else "encode"]

    def definitions_with(self, model: Any, tokenizer: Any) -> dict[str, Any]:
        """Run the definitions, and return all their names."""
        names = {"torch": torch, "model": model, "tokenizer": tokenizer}
        exec(self.definitions, names)  # all that comes from the run is in it as a `literal`
        return names

    def script(self) -> str:
        """Return the whole code. It ends with a prediction, in a comment if the prompt does not take placeholders."""
        text = self.definitions + "\n\n"
        if self.generates:
            text += "model.generation_config.eos_token_id = STOP_TOKENS or None\n\n"
        call = f"print(predict([{literal(self.example)}]))"
        if not self.fits_example:
            return text + "# With the cells of a row of yours:\n# " + call.replace("\n", "\n# ")
        return f'{text}if __name__ == "__main__":\n    {call}'


def literal(value: Any) -> str:
    """Return a value as Python code, without a backtick that could end the card's code block."""
    return pformat(value, width=100, sort_dicts=False).replace("\n", "\n    ").replace("`", r"\x60")


def code_of(config: RunConfig, tokenizer: Any, header: Header) -> Code:
    """Return the code for a built-in task.

    Args:
        tokenizer: The run's tokenizer.
        header: The ledger's header, with the `prompt` and the `tools` also if the run has not recorded them.
    """
    task = config.task
    facts: dict[str, Any] = {"task": task, "traits": config.traits, "pad": padding_id(tokenizer), "tools": None}
    facts["context"] = context_length(config)
    facts["max_length"] = input_length(task, facts["context"])
    if isinstance(task, ClassificationTask):
        facts |= _of_head(config, task, tokenizer) | {"labels": class_names(config, header)}
    else:
        facts |= _of_prompt(config, tokenizer, header)
        facts |= _of_chats(config, tokenizer, header)
        if isinstance(task, LabelWordsTask):
            facts |= _of_label_words(config, task, tokenizer, facts["prompt"])
        elif isinstance(task, MultipleChoiceTask):
            facts |= _of_choices(config, task, tokenizer)
    example: dict[str, Any] = dict.fromkeys(facts["columns"], "your text")
    if isinstance(task, MultipleChoiceTask) and isinstance(task.choices, str) and task.choices in example:
        example[task.choices] = ["one choice", "another choice"]
    if facts["kind"] == "completion" and facts.get("chats") and (facts["prompt"] is None or facts["drops_answer"]):
        example = {name: [{"role": "user", "content": text}] for name, text in example.items()}
    generates = facts["kind"] == "completion" or facts.get("preferences", False)
    return Code(facts["kind"], _template().render(facts), example, _fits(facts, example), generates)


def _fits(facts: dict[str, Any], example: dict[str, Any]) -> bool:
    try:
        if not facts.get("drops_answer"):
            render(facts["prompt"] or "", example, "")
        return isinstance(evaluate(facts.get("choices", "[]"), example, ""), list)
    except DataError:
        return False


@cache
def _template() -> Template:
    environment = Environment(
        loader=FileSystemLoader(Path(__file__).parent),
        trim_blocks=True,
        variable_start_string="<<",
        variable_end_string=">>",
        keep_trailing_newline=True,
        finalize=literal,
    )
    return environment.get_template("main.jinja")


def _of_head(config: RunConfig, task: ClassificationTask, tokenizer: Any) -> dict[str, Any]:
    return {
        "kind": "head",
        "prompt": None,
        "columns": [name for name in (task.text_column, task.text_pair_column) if name],
        "separator": pair_separator(task, tokenizer),
        "frame": _frame_pattern(config, tokenizer),
    }


def _of_prompt(config: RunConfig, tokenizer: Any, header: Header) -> dict[str, Any]:
    """Return the templates' variables for any language model. They are all that a completion needs."""
    task: Any = config.task
    prompt = header.get("prompt", task.prompt)
    seq2seq = is_seq2seq(config.model_keys)
    input_column = getattr(task, "text_column", "prompt")
    expression = sole_expression(prompt or "") or ""
    stops = stop_texts(config)
    single_tokens = [ids[0] for ids in token_ids(tokenizer, stops) if len(ids) == 1]
    return {
        "kind": "completion",
        "prompt": prompt,
        "input_column": input_column,
        "columns": [input_column] if prompt is None else sorted(columns(prompt)),
        "needed": sorted(columns(prompt or "") - optional_columns(prompt or "")),
        "optional": task.optional_columns,
        "expression": expression.removesuffix("[:-1]"),
        "drops_answer": expression.endswith("[:-1]"),
        "seq2seq": seq2seq,
        "frame": seq2seq and _frame_pattern(config, tokenizer),
        "closes_texts": closes_texts(tokenizer),
        "merges_white_space": merges_white_space(config),
        "truncates": isinstance(task, GenerationTask),
        "max_new_tokens": completion_length(task),
        "text_is_message": reads_text_as_message(config, header),
        "writes_turns": writes_turns(config, tokenizer, header),
        "after_thought": AFTER_THOUGHT,
        "surplus_space": surplus_space(config, tokenizer, header),
        "stops": stops,
        "turned_off": off_in_sampler(config, header),
        "stop_tokens": sorted({*stop_tokens_of(config, header.get("prompting"), tokenizer), *single_tokens}),
        "has_stop_strings": len(single_tokens) < len(stops) or any(stop[0].isalnum() for stop in stops),
    }


def _of_chats(config: RunConfig, tokenizer: Any, header: Header) -> dict[str, Any]:
    task: Any = config.task
    if not hasattr(task, "chat"):
        return {}
    seq2seq = is_seq2seq(config.model_keys)
    roles: dict[str, list[str]] = {}
    for alias, role in ROLES.items():
        if alias != role:
            roles.setdefault(role, []).append(alias)
    if seq2seq or not (own_template(config) or tokenizer.chat_template):
        return {"chats": task.chat or seq2seq, "roles": roles}
    if "prompting" not in header and Trait.UNRECORDED_CHATS not in config.traits:
        return {}  # no row was a chat
    source = TemplateSource(tokenizer, own_template(config))
    if not source.knows_developer:
        roles["system"] = ["developer"]
    text = Renderer(source, {}, "").text_if_valid([{"role": "user", "content": "a"}])
    texts = (text.lstrip(), text.removeprefix(tokenizer.bos_token or "").lstrip())
    added = sorted(tokenizer.get_added_vocab())
    opening = tuple(token for token in added if any(text.startswith(token) for text in texts))
    return {
        "end_of_thought": end_of_thought(config, tokenizer),
        "chats": True,
        "roles": roles,
        "has_template": True,
        "needs_parts": source.needs_parts,
        "opening": Trait.REPEATED_FRAMES not in config.traits and opening,
        # The exported template has the recorded variables as its defaults.
        "variables": {} if "prompting" in header else {"enable_thinking": False},
        "tools": json.loads(header.get("tools", "[]")) if getattr(task, "has_turns", False) else None,
    }


def _of_label_words(config: RunConfig, task: LabelWordsTask, tokenizer: Any, prompt: str) -> dict[str, Any]:
    prefix_length = few_shot_length(config, tokenizer, prompt)
    if not is_masked(config.model_keys):
        spellings = [f"{before}{word}" for word in task.label_words.values() for before in " \n"]
        return {
            "kind": "choices",
            "label_words": task.label_words,
            "prefix_length": prefix_length,
            "reserved": max(map(len, token_ids(tokenizer, spellings))),
        }
    leading, trailing = _added_tokens(tokenizer)
    return {
        "kind": "masked",
        "label_words": task.label_words,
        "mask": MASK.findall(prompt)[0],
        "word_tokens": tokenizer.convert_ids_to_tokens(MaskedEncoder(with_prompt(config, prompt), tokenizer).words),
        "kept_first": len(leading) + prefix_length,
        "kept_last": len(trailing),
    }


def _of_choices(config: RunConfig, task: MultipleChoiceTask, tokenizer: Any) -> dict[str, Any]:
    choices = task.choices if isinstance(task.choices, str) else f"[{', '.join(task.choices)}]"
    shares_prompt = Trait.SEPARATE_CHOICES not in config.traits and not is_seq2seq(config.model_keys)
    has_fixed_answer = isinstance(task.choices, list) and (task.answer in task.choices or task.answer.isdecimal())
    preferences = shares_prompt and (has_fixed_answer or config.loss == "dpo")
    has_trl_prompt = (sole_expression(task.prompt or "") or "").lower() == "prompt"
    return {
        "kind": "choices",
        "choices": choices,
        "columns": sorted(columns(f"{task.prompt or ''}{task.choice_text}{{ {choices} }}") - task.given),
        "shares_prompt": shares_prompt,
        "preferences": preferences,
        "verbatim": preferences and has_trl_prompt and not task.chat and Trait.SPACED_ANSWERS not in config.traits,
        "has_eos": bool(tokenizer.eos_token),
        "reserved": 0,
    }


def _added_tokens(tokenizer: Any) -> tuple[list[str], list[str]]:
    """Return the special tokens that the tokenizer puts before a text, and those after it."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    tokens = tokenizer.convert_ids_to_tokens(encoded["input_ids"])
    is_added = encoded["special_tokens_mask"]
    return tokens[: sum(takewhile(bool, is_added))], tokens[len(tokens) - sum(takewhile(bool, reversed(is_added))) :]


def _frame_pattern(config: RunConfig, tokenizer: Any) -> str:
    """Return a pattern of what `without_frame` removes from a text, or an empty text."""
    if Trait.REPEATED_FRAMES in config.traits:
        return ""
    leading, trailing = ("|".join(map(re.escape, tokens)) for tokens in _added_tokens(tokenizer))
    return "|".join(filter(None, [leading and rf"^(\s*({leading})\s*)+", trailing and rf"(\s*({trailing}))+\s*$"]))
