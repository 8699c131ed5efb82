"""Gives a classifier's exported tokenizer the padding, length and separator of training, which `pipeline` follows."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from zoray.data.tokens import token_ids
from zoray.model.weights.quiet import quiet
from zoray.run.usage.conventions import context_length, input_length, pair_separator
from zoray.schema import RunConfig
from zoray.schema.tasks.supervised import ClassificationTask
from zoray.system import presence

_SETTINGS = "tokenizer_config.json"
_BACKEND = "tokenizer.json"

_PAIR = ("The first text.", "And the second one")


def exported_tokenizer(config: RunConfig, folder: Path) -> Any:
    """Load an export's tokenizer, as its card does."""
    from transformers import AutoTokenizer

    with quiet():
        return AutoTokenizer.from_pretrained(folder, trust_remote_code=config.trust_remote_code)


def fit_tokenizer(config: RunConfig, tokenizer: Any, folder: Path) -> list[str]:
    """Change the files of the run's tokenizer in an export, if it is a classifier's. Return notes for the user."""
    task = config.task
    if not isinstance(task, ClassificationTask):
        return []
    settings = json.loads((folder / _SETTINGS).read_bytes())
    # As another run's reward model, it still reads texts up to the base model's limit.
    settings.setdefault("base_model_max_length", tokenizer.model_max_length)
    settings |= {"model_max_length": input_length(task, context_length(config)), "padding_side": "right"}
    if tokenizer.pad_token is None and tokenizer.eos_token is not None:
        settings["pad_token"] = str(tokenizer.eos_token)
    _write(folder / _SETTINGS, settings)
    separator = pair_separator(task, tokenizer)
    if not token_ids(tokenizer, [separator])[0] or _add_separator(config, tokenizer, separator, folder):
        return []
    return ["this tokenizer cannot separate a pair as the run did: in `pipeline`, begin `text_pair` with a line break"]


def _add_separator(config: RunConfig, tokenizer: Any, separator: str, folder: Path) -> bool:
    """Let the tokenizer put a separator into each pair, and return True; or leave its files as they are."""
    if not presence.exists(folder / _BACKEND) or not hasattr(tokenizer, "backend_tokenizer"):
        return False
    stored = {name: json.loads((folder / name).read_bytes()) for name in (_BACKEND, _SETTINGS)}
    expected = tokenizer(_PAIR[0], separator + _PAIR[1])
    (ids,) = token_ids(tokenizer, [separator])
    first = {"Sequence": {"id": "A", "type_id": 0}}
    template = {
        "type": "TemplateProcessing",
        "single": [first],
        "pair": [first, {"SpecialToken": {"id": "separator", "type_id": 1}}, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {
            "separator": {"id": "separator", "ids": ids, "tokens": tokenizer.convert_ids_to_tokens(ids)}
        },
    }
    # Some classes, such as GPT-NeoX's, replace the file's template. The generic class takes all from the file.
    generic = {"tokenizer_class": "PreTrainedTokenizerFast", "model_input_names": tokenizer.model_input_names}
    candidates = [
        (stored[_BACKEND], stored[_SETTINGS]),
        (json.loads(tokenizer.backend_tokenizer.to_str()), stored[_SETTINGS] | tokenizer.special_tokens_map | generic),
    ]
    for backend, settings in candidates:
        _write(folder / _BACKEND, backend | {"post_processor": template})
        _write(folder / _SETTINGS, settings)
        if exported_tokenizer(config, folder)(*_PAIR, verbose=False) == expected:
            return True
    for name, content in stored.items():
        _write(folder / name, content)
    return False


def _write(path: Path, content: Any) -> None:
    path.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
