"""How a run prompts its model and where generation stops, so that `serve` and an export do as training did.

Examples note their template's variables. The ledger's header keeps the usual ones, and so needs no data later.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zoray.data import DataConfig
from zoray.data.chat.renderer import Renderer, TemplateSource, with_fixed_date
from zoray.data.chat.template import ChatTemplate
from zoray.errors import ModelError, reason
from zoray.ledger.header import Prompting
from zoray.model.weights.source import find, model_file, read_config
from zoray.schema.traits import Trait
from zoray.system import presence
from zoray.system.deleting import Proof, remove_file

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

VARIABLES = "chat_template_kwargs"
"""A key of the examples of chats: their template's variables, as the bytes of JSON. It is counted, and not stored."""

_MAX_VALUES = 4096
"""Maximum number of different values that are counted. A variable may have another one in each row."""

_SWITCHES = ("enable_thinking", "thinking")

_GENERATION_CONFIG = "generation_config.json"


class VariableCounts:
    """Finds the values of a template's variables that at least half of the chats have."""

    def __init__(self) -> None:
        self._chats = 0
        self._counts = Counter[tuple[str, str]]()

    def add(self, note: Sequence[int]) -> None:
        """Count the `VARIABLES` of an example. Those of plain text are empty."""
        if not note:
            return
        self._chats += 1
        for item in _items(bytes(iter(note))):
            if len(self._counts) < _MAX_VALUES or item in self._counts or item[1] in ("true", "false"):
                self._counts[item] += 1

    def usual(self) -> dict[str, Any] | None:
        """Return those variables, or None if there was no chat. In a tie, true wins over false."""
        usual = sorted(item for item, count in self._counts.items() if 2 * count >= self._chats)
        return {name: json.loads(value) for name, value in usual} if self._chats else None


@lru_cache(maxsize=64)
def _items(note: bytes) -> list[tuple[str, str]]:
    variables = json.loads(note, parse_constant=lambda _: None)  # a ledger's header takes no NaN
    return [(name, json.dumps(value)) for name, value in variables.items()]


def template_of(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> ChatTemplate:
    """Return a run's chat template, or raise ModelError if it has none."""
    variables = getattr(config.task, "chat_template_kwargs", None)
    eos_tokens = _eos_tokens(base_generation(config))
    return ChatTemplate(tokenizer, config.model, own_template(config), variables, eos_tokens)


def template_inputs(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Return what the examples of chats depend on besides the tokenizer and the task: the model's EOS tokens."""
    has_template = own_template(config) or getattr(tokenizer, "chat_template", None)
    return _eos_tokens(base_generation(config)) if has_template else []


def own_template(config: DataConfig) -> str | None:
    """Return the template that a run has in place of its model's."""
    return getattr(config.task, "chat_template", None)


def divides_at_prompt(config: DataConfig) -> bool:
    """Return whether an answer is trained behind just the tokens of a plain prompt that the model is later given."""
    return config.task.kind in ("causal_lm", "generation") and Trait.MERGED_ANSWERS not in config.traits


def template_text(config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> str:
    """Return the source of a run's chat template, or of all if they are named, or an empty text."""
    template: Any = own_template(config) or getattr(tokenizer, "chat_template", None) or ""
    return "\n".join(template.values()) if isinstance(template, dict) else str(template)


def for_request(trained: Mapping[str, Any], asked: Mapping[str, Any]) -> dict[str, Any]:
    """Return the template's variables for a request. Its switch for reasoning wins under either name."""
    switches = {name: asked[given] for given in _SWITCHES if given in asked for name in _SWITCHES if name in trained}
    return {**trained, **switches, **asked}


def with_stops(eos_token_id: int | list[int] | None, prompting: Prompting) -> list[int]:
    """Return a model's `eos_token_id`, followed by the run's other stop tokens."""
    return list(dict.fromkeys([*_eos_tokens({"eos_token_id": eos_token_id}), *prompting["stop_tokens"]]))


def stop_tokens_of(config: DataConfig, prompting: Prompting | None, tokenizer: Any) -> list[int]:
    """Return the ids that end a run's completions: those of the model, the chat template and the tokenizer."""
    of_template = prompting["stop_tokens"] if prompting else []
    tokens = dict.fromkeys([*_eos_tokens(base_generation(config)), *of_template, tokenizer.eos_token_id])
    return [token for token in tokens if token is not None]


def _save_stops(config: DataConfig, trained: Sequence[int], tokenizer: Any, folder: Path) -> list[str]:
    path = folder / _GENERATION_CONFIG
    settings = json.loads(path.read_bytes()) if presence.exists(path) else base_generation(config)
    stops = list(dict.fromkeys([*_eos_tokens(settings), *trained]))
    if set(stops) == set(_eos_tokens(settings)):
        return []
    settings.pop("_from_model_config", None)  # or transformers may go back to the values of config.json
    path.write_text(json.dumps({**settings, "eos_token_id": stops}, indent=2) + "\n")
    tokens = ", ".join(map(str, tokenizer.convert_ids_to_tokens(stops)))
    return [f"the export's {_GENERATION_CONFIG} stops at {tokens}: eos_token_id={stops}"]


def save_prompting(config: DataConfig, prompting: Prompting | None, tokenizer: Any, folder: Path) -> list[str]:
    """Give an export the run's stop tokens, and the tokenizer its template. Return a line about each change."""
    if prompting is None:  # the data were plain text
        tokenizer.chat_template = own_template(config) or tokenizer.chat_template
        eos = tokenizer.eos_token_id
        ends_with_eos = config.task.kind in ("causal_lm", "multiple_choice", "reward") and eos is not None
        return _save_stops(config, [eos], tokenizer, folder) if ends_with_eos else []
    changes = _save_stops(config, prompting["stop_tokens"], tokenizer, folder)
    template: Any = own_template(config) or tokenizer.chat_template
    is_named = isinstance(template, dict)
    source = template_text(config, tokenizer)
    if "strftime_now" in source and "macro strftime_now" not in source:
        template = (
            {name: with_fixed_date(text) for name, text in template.items()} if is_named else with_fixed_date(template)
        )
        changes.append("the export's chat template has the date of the training's prompts, 26 July 2024")
    if defaults := _effective(TemplateSource(tokenizer, own_template(config)), prompting["chat_template_kwargs"]):
        lines = "".join(
            f"{{% set {name} = {name} if {name} is defined else {value!r} %}}\n" for name, value in defaults.items()
        )
        template = {name: lines + text for name, text in template.items()} if is_named else lines + template
        changes.append(f"the export's chat template has the defaults of the training: {json.dumps(defaults)}")
    if template != tokenizer.chat_template:
        tokenizer.chat_template = template
        remove_file(folder / "chat_template.json", Proof.made(folder))  # a processor would prefer it
    return changes


def _effective(source: TemplateSource, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables that a template reads, unless it is the usual switch and has that value by default."""
    read = {name: value for name, value in variables.items() if name.isidentifier() and name in source.text}
    question = [{"role": "user", "content": "a"}]
    renderers = [Renderer(source, options, "") for options in (read, {})]
    with_them, without = (renderer.text_if_valid(question, add_generation_prompt=True) for renderer in renderers)
    return {} if read.keys() <= set(_SWITCHES) and with_them == without else read


def base_generation(config: DataConfig) -> dict[str, Any]:
    """Return the base model's settings for generation. Without their own file, config.json has the special tokens."""
    try:
        source = find(config.model_keys, weights=False)
    except ModelError:  # a program may open a task with a tokenizer alone; a run reports it when it loads the model
        return {}
    path = model_file(source, _GENERATION_CONFIG)
    if path is None:
        described = read_config(config.model_keys)
        described = {**(described.get("text_config") or {}), **described}
        return {name: described.get(name) for name in ("bos_token_id", "eos_token_id", "pad_token_id")}
    try:
        return dict(json.loads(path.read_bytes()))
    except (TypeError, ValueError) as error:
        what = f"The {_GENERATION_CONFIG} of {config.model} is damaged: {reason(error)}."
        raise ModelError(what, where="model", advice="Copy or download the model again.") from error


def _eos_tokens(settings: Mapping[str, Any]) -> list[int]:
    given = settings.get("eos_token_id")
    return [given] if isinstance(given, int) else list(given or ())
