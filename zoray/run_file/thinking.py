"""Whether the model of a run on rewards thinks before it answers. Its chat template tells, without any data."""

from __future__ import annotations

from zoray.data.chat.messages import prompt_chat
from zoray.data.prompting import own_template
from zoray.model.weights.source import find, load_tokenizer, model_file
from zoray.run_file.data_size import with_tokenizer
from zoray.schema import RunConfig


def thinks(config: RunConfig) -> bool:
    """Return whether it does, with the run's `task.chat_template_kwargs`."""
    return _may_think(config) and with_tokenizer(_thinks, config, [], 0)


def _may_think(config: RunConfig) -> bool:
    """Return whether prompts may go through a chat template that knows thoughts. It loads no tokenizer."""
    found = find(config.model_keys, weights=False)
    paths = filter(None, (model_file(found, name) for name in ("chat_template.jinja", "tokenizer_config.json")))
    source = own_template(config) or b"".join(path.read_bytes() for path in paths).decode(errors="replace")
    return vars(config.task)["chat"] and any(
        word in source.lower() for word in ("think", "thought", "reason", "channel")
    )


def _thinks(config: RunConfig, *_: object) -> bool:
    from zoray.data.encoders.reward import RewardEncoder

    encoder = RewardEncoder(config, load_tokenizer(config.model_keys))
    return encoder.has_template and encoder.thinks(prompt_chat([{"role": "user", "content": "a"}], {}, "task.prompt"))
