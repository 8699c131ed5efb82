"""A run's model in the user's own process, for `Run.model` and `Run.generate`.

A child process exports it, and the program loads that. So the model is a plain one of transformers or peft, was
compared with the trained one, and no stored optimizer runs in the program.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from launch._internal.results.export import export
from launch._internal.results.stored import labels_of, open_run
from launch._internal.serving.generation import Delta, Prompts, complete
from launch._internal.serving.request import RequestError, parse
from zoray._core.data.prompting import with_stops
from zoray._core.ledger.header import Prompting
from zoray._core.models.adapter_source import only_whole_weights
from zoray._core.models.bnb import quantized_layers
from zoray._core.models.checkpoint import load_checkpoint, load_export
from zoray._core.models.masked import is_masked
from zoray._core.models.quiet import quiet
from zoray._core.models.source import load_tokenizer
from zoray._core.run.usage.conventions import prompting_of
from zoray._core.schema import RunConfig
from zoray._core.trainables import make_trainable
from zoray.errors import ConfigError, RunError


@dataclass(frozen=True)
class Exported:
    """An export, and what loading it takes.

    Attributes:
        labels: The arguments `num_labels` and `id2label` of the base model.
        prompting: What the ledger's header says of chats, or None if the run had plain texts.
    """

    folder: Path
    config: RunConfig
    is_adapter: bool
    labels: Mapping[str, Any]
    prompting: Prompting | None

    def model(self) -> Any:
        """Load the model for inference, on a GPU if the run had one and this machine has."""
        import peft

        keys = self.config.model_keys
        with torch.random.fork_rng(devices=[]), quiet():
            model: Any
            if self.is_adapter:
                with only_whole_weights(keys):
                    base = load_checkpoint(keys, **self.labels).model
                base.config.use_cache = base.config.get_text_config().use_cache = True
                model = peft.PeftModel.from_pretrained(base, self.folder)
            else:
                model = load_export(keys, self.folder)
        if self.prompting and model.can_generate():
            settings = model.generation_config
            settings.eos_token_id = with_stops(settings.eos_token_id, self.prompting) or None
        # bitsandbytes has placed its layers, and a merged export of them may be too large for the run's GPU.
        stays = quantized_layers(model) or self.config.quantization
        on_gpu = self.config.gpus_per_replica and torch.cuda.is_available() and not stays
        return (model.to("cuda") if on_gpu else model).eval()

    def generator(self) -> Generator:
        """Load the model, with all that it needs to generate."""
        return Generator(self)


def export_to_load(run: str, to: str, step: int | None, overrides: Sequence[str]) -> Exported:
    """Export a run's adapter, or its whole model if it has none that fits the base model."""
    folder, config, ledger = open_run(run, "runs", overrides=overrides)
    is_adapter = config.layers is None
    try:
        make_trainable(config).check_adapter_export(folder.name)
    except RunError:
        is_adapter = False
    export(run, to, step, is_adapter, "runs", overrides, trust=True, check_base=True)  # its caller runs the model
    return Exported(Path(to), config, is_adapter, labels_of(ledger), prompting_of(ledger.header))


class Generator:
    """Generates completions as `zoray serve` does.

    Raises:
        RunError: The model is a classifier.
    """

    def __init__(self, exported: Exported) -> None:
        config = exported.config
        if config.task.architecture != "causal" or is_masked(config.model_keys):
            raise RunError("This run's model is a classifier, and generates no text.", advice="use run.predict(rows)")
        self._model = exported.model()
        self._tokenizer = load_tokenizer(config.model_keys)
        self._had_chats = exported.prompting is not None
        variables = exported.prompting["chat_template_kwargs"] if exported.prompting else {}
        self._prompts = Prompts(self._model, self._tokenizer, config, variables)

    def __call__(self, prompts: Any, options: Mapping[str, Any]) -> str | list[str]:
        """Return the completion of a text or a chat, or those of a list of them.

        Args:
            options: Parameters of a request to `zoray serve`.
        """
        prompts = prompts if isinstance(prompts, str) else list(prompts)
        is_one = isinstance(prompts, str) or (bool(prompts) and isinstance(prompts[0], Mapping))
        try:
            return self._complete(prompts, options) if is_one else [self._complete(one, options) for one in prompts]
        except RequestError as error:
            what = str(error).replace("max_tokens", "max_new_tokens")
            what = what.replace("Send a `prompt` to /v1/completions.", "Give a text.")
            raise ConfigError(what, where="the arguments of generate") from None

    def _complete(self, prompt: Any, options: Mapping[str, Any]) -> str:
        if isinstance(prompt, str) and self._had_chats:
            prompt = [{"role": "user", "content": prompt}]
        request = parse({**options, "prompt" if isinstance(prompt, str) else "messages": prompt})
        deltas: list[Delta] = []
        gpus = range(torch.cuda.device_count() if self._model.device.type == "cuda" else 0)
        with torch.random.fork_rng(devices=gpus):
            complete(self._model, self._tokenizer, request, self._prompts.of(request), deltas.append)
        return "".join(delta.text for delta in deltas)
