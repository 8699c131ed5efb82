"""`task.engine: vllm`: a vLLM server on the replica's machine generates the completions.

vLLM is a process of its own, often in an environment of its own. It only reads the base weights, so they may be
quantized, or spread over several GPUs. It gets what is trained as LoRA adapters, through a folder.

With SPSA, each direction and sign of a pass is an adapter, and the replica keeps the adapter's weights alone. With a
policy gradient, the replica has the base weights too, and backpropagates.

On CPUs vLLM copies an adapter's weights for each token, so narrow models generate about 30 % slower with adapters.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from zoray.step.engines.base import Engine

if TYPE_CHECKING:
    import psutil
    from torch import nn

    from zoray.generation.completion import Completion
    from zoray.generation.generator import Generator
    from zoray.generation.turns import Context, Turns
    from zoray.model.forward.objective import Objective
    from zoray.model.replica import MakeProber
    from zoray.model.weights.checkpoint import Checkpoint
    from zoray.spsa.directions import Directions
    from zoray.step.engines.vllm_prober import VllmProber


class _WithServer(Engine):
    """What both ways to use vLLM have in common."""

    def processes(self) -> list[psutil.Process]:
        from zoray.step.engines.vllm_server import engine_processes

        return engine_processes()


class Vllm(_WithServer):
    """Leaves the base weights and all forward passes to vLLM."""

    def load_base(self, labels: Mapping[str, Any]) -> Checkpoint:
        """Return the model with placeholders for its weights."""
        from zoray.model.weights.checkpoint import Checkpoint
        from zoray.step.engines.vllm_prober import placeholder_model

        return Checkpoint(placeholder_model(self._keys), [], [])

    def release_base(self, model: nn.Module) -> None:
        """Move the placeholders to the meta device. Adapters that were made beside them stay on the CPU."""
        from zoray.step.engines.vllm_prober import replace_frozen

        replace_frozen(model, lambda parameter: parameter.to("meta"))

    def runnable_model(self, model: Any) -> nn.Module:
        """Return another copy of the model, with its weights."""
        from zoray.step.engines.vllm_prober import load_runnable

        return load_runnable(self._keys, getattr(model.config, "quantization_config", None) or {})

    @property
    def make_prober(self) -> MakeProber:
        """Return a function that starts the server, and makes its prober."""
        return self._start

    def _start(self, model: nn.Module, directions: Directions, objective: Objective) -> VllmProber:
        from zoray.step.engines.vllm_prober import VllmProber
        from zoray.step.engines.vllm_server import VllmServer
        from zoray.step.trainables.subspace_layers import subspaces_of

        keys = self._keys
        server = VllmServer(keys, 2 * keys.directions_per_pass, keys.task.max_length, subspaces_of(model))
        return VllmProber(model, directions, objective, server)


class VllmBesideTorch(_WithServer):
    """Keeps the model in the replica's process, and lets vLLM only sample, with the model's current adapter."""

    def make_sampler(self) -> VllmBesideTorch:
        return self

    def start(self) -> None:
        """Start the server, and wait until it is ready."""
        from zoray.step.engines.vllm_server import VllmServer

        self._server = VllmServer(self._keys, 1, self._keys.task.max_length)

    @contextmanager
    def turns(self, model: Any, generator: Generator, temperature: float) -> Iterator[Turns]:
        """Keep the adapter loaded for all turns of a batch, so that vLLM finds the earlier ones in its prefix cache."""
        from zoray.step.trainables.adapter_files import save_adapter

        server = self._server
        with server.loaded([save_adapter(model, server.folder / "0")]) as names:

            def generate(contexts: Mapping[int, Context]) -> Iterator[dict[int, Completion]]:
                rows = {row: (0, *context) for row, context in contexts.items()}
                return server.completions(names, rows, generator, model, temperature=temperature, logprobs=0)

            yield generate
