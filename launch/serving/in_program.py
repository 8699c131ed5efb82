"""A run's model in the user's own process, for `Run.model`.

A child process exports it, and the program loads that. So the model is a plain one of transformers or peft, was
compared with the trained one, and no stored optimizer runs in the program.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from launch.results.export import export, has_adapter_export
from launch.results.stored import labels_of, open_run
from zoray.data.prompting import with_stops
from zoray.ledger.header import Prompting
from zoray.model.weights.adapter_source import only_whole_weights
from zoray.model.weights.bnb import quantized_layers
from zoray.model.weights.checkpoint import load_checkpoint, load_export
from zoray.model.weights.quiet import quiet
from zoray.run.usage.conventions import prompting_of
from zoray.schema import RunConfig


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


def export_to_load(run: str, to: str, step: int | None, overrides: Sequence[str]) -> Exported:
    """Export a run's adapter, or its whole model if it has none that fits the base model."""
    _, config, ledger = open_run(run, "runs", overrides=overrides)
    is_adapter = has_adapter_export(config)
    export(run, to, step, is_adapter, "runs", overrides, trust=True, check_base=True)  # its caller runs the model
    return Exported(Path(to), config, is_adapter, labels_of(ledger), prompting_of(ledger.header))
