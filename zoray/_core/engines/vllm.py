"""`task.engine: vllm`: each direction and sign of a pass is a LoRA adapter, and one server runs them all side by side.

vLLM is a process of its own, often in an environment of its own. It holds the base weights, which are only read: they
may be quantized, or spread over several GPUs. The replica keeps the adapter's weights alone.

On CPUs vLLM copies an adapter's weights for each token, so narrow models generate about 30 % slower with adapters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from zoray._core.engines.base import Engine
from zoray._core.schema import RunConfig
from zoray._core.schema.section import invalid
from zoray.errors import ModelError, reason

if TYPE_CHECKING:
    import psutil
    from torch import nn

    from zoray._core.directions import Directions
    from zoray._core.engines.vllm_prober import VllmProber
    from zoray._core.forward.batch import Batch
    from zoray._core.forward.objective import Objective
    from zoray._core.models.checkpoint import Checkpoint
    from zoray._core.replica import MakeProber
    from zoray._core.rollouts.generator import Completion, Generator


class Vllm(Engine):
    """Generates completions with a vLLM server on the replica's machine."""

    is_external = True
    title = "vLLM"
    has_server = True

    @classmethod
    def for_run(cls, config: RunConfig) -> Engine:
        return VllmBesideTorch(config) if config.recipe_rules.backpropagates else cls(config)

    def check(self) -> None:
        """Refuse what vLLM cannot run."""
        check_vllm(self.config)

    def load_base(self, labels: Mapping[str, Any]) -> Checkpoint:
        """Return the model with placeholders for its weights."""
        from zoray._core.models.checkpoint import Checkpoint
        from zoray._core.models.placeholders import placeholder_model

        return Checkpoint(placeholder_model(self.config), [], [])

    def release_base(self, model: nn.Module) -> None:
        """Move the placeholders to the meta device. Adapters that were made beside them stay on the CPU."""
        from zoray._core.models.placeholders import replace_frozen

        replace_frozen(model, lambda parameter: parameter.to("meta"))

    def runnable_model(self, model: Any) -> nn.Module:
        """Load the weights, to the devices that vLLM will use later.

        Raises:
            ModelError: `transformers` cannot run the model.
        """
        import torch

        from zoray._core.models.placement import split_across_devices

        gpus = [f"cuda:{index}" for index in range(math.ceil(self.config.gpus_per_replica))]
        try:
            loaded: Any = self._load_weights(getattr(model.config, "quantization_config", None) or {})
            if hasattr(loaded, "set_experts_implementation"):
                loaded.set_experts_implementation("eager")  # or `generate` copies an expert's weights for each token
            split_across_devices(loaded, gpus or ["cpu"])
            if loaded(torch.zeros(1, 1, dtype=torch.long, device=loaded.device)).logits.isnan().any():
                raise ModelError("Its output is NaN.")
        except Exception as error:
            what = f"To find the bases, Zoray must run the model once without vLLM: {reason(error)}."
            advice = "Give trainable.subspace.file from a run on the unquantized model, or use trainable: lora."
            raise ModelError(what, where="trainable", advice=advice) from error
        return cast("nn.Module", loaded)

    @property
    def make_prober(self) -> MakeProber:
        """Return a function that starts the server, and makes its prober."""
        return self._start

    def processes(self) -> list[psutil.Process]:
        """Return the processes of this replica's vLLM server."""
        from zoray._core.engines.vllm_server import engine_processes

        return engine_processes()

    def _load_weights(self, scheme: Mapping[str, Any]) -> nn.Module:
        from zoray._core.models.checkpoint import align, load_checkpoint
        from zoray._core.models.quantized import can_dequantize, load_quantized
        from zoray._core.models.quiet import quiet

        task = self.config.task.model_copy(update={"engine": "transformers"})
        config = self.config.model_copy(update={"task": task})
        if can_dequantize(scheme):
            return load_quantized(config)
        with quiet():
            model: nn.Module = load_checkpoint(config).model
        align(model.requires_grad_(False))
        return model.eval()

    def _start(self, model: nn.Module, directions: Directions, objective: Objective) -> VllmProber:
        from zoray._core.engines.vllm_prober import VllmProber
        from zoray._core.engines.vllm_server import VllmServer
        from zoray._core.trainables.subspace_layers import subspaces_of

        adapters = 2 * self.config.directions_per_pass
        server = VllmServer(self.config, adapters, self.config.task.max_length, subspaces_of(model))
        return VllmProber(model, directions, objective, server)


# `task.engine: vllm` with a policy gradient: vLLM samples, and torch backpropagates on the same replica.
#
# Both have the base weights. Only the adapter goes to vLLM, through a folder of the replica's own machine.


_MAX_RANK = 512


def check_vllm(config: RunConfig) -> None:
    """Refuse what vLLM cannot run, with either estimator."""
    rank = config.trainable_rule.lora_rank
    if rank is None or rank > _MAX_RANK:
        what = f"vLLM runs what is trained as LoRA adapters of rank {_MAX_RANK} at most, and trainable is not one."
        raise invalid("trainable", what, "Set trainable to {lora: {r: 1}}.")
    if config.memory.kind != "resident":
        raise invalid("memory.kind", "vLLM places the weights itself.", "Leave memory out.")
    if config.gpus_per_replica and config.dtype == "float32":
        raise invalid("dtype", "On GPUs, vLLM's adapters have 16 bits, not 32.", "Set dtype to bfloat16.")
    if config.quantization:
        advice = "Leave quantization out, and name a quantized model or give vLLM's --quantization in engine_args."
        raise invalid("quantization", "With engine: vllm, vLLM has the weights.", advice)


class VllmBesideTorch(Engine):
    """Keeps the model in the replica's process, and a vLLM server beside it."""

    title = "vLLM"
    has_server = True

    def check(self) -> None:
        """Refuse what vLLM cannot run."""
        check_vllm(self.config)

    def equip(self, objective: Objective | None) -> None:
        """Let vLLM sample the completions that a reward scores."""
        from zoray._core.rollouts.rewards import Rewarded

        if isinstance(objective, Rewarded):
            objective.sampler = VllmSampler(self.config)

    def processes(self) -> list[psutil.Process]:
        """Return the processes of this replica's vLLM server."""
        from zoray._core.engines.vllm_server import engine_processes

        return engine_processes()


class VllmSampler:
    """Generates completions with a model's current adapter."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config

    def start(self) -> None:
        """Start the server, and wait until it is ready."""
        from zoray._core.engines.vllm_server import VllmServer

        self._server = VllmServer(self._config, 1, self._config.task.max_length)

    def __call__(self, model: Any, generator: Generator, batch: Batch, temperature: float) -> list[Completion]:
        """Return a completion for each row, with the log-probabilities that vLLM gave its tokens."""
        from zoray._core.rollouts.sampling import prompt_tokens
        from zoray._core.trainables.adapter_files import save_adapter

        adapter = save_adapter(model, self._server.folder / "0")
        rows = [(0, *row) for row in zip(prompt_tokens(batch), batch["draws"].tolist(), strict=True)]
        return self._server.completions([adapter], rows, generator, model, temperature=temperature, logprobs=0)
