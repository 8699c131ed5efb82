"""The kernels of a step with `optimizer: muon` on a fake GPU (`tests.support.fake_gpu`)."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from tests.support.fake_gpu import FakeGPU, Kernel, Synchronization
from tests.support.large_model import LLAMA_8B
from zoray.ledger.commits import BYTES_PER_SKETCH, SketchUpdate, make_commit
from zoray.model.backward.runner import BackwardRunner
from zoray.model.backward.selection import freeze_all_but_matrices
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.objective import Objective
from zoray.shards.base import WeightStore
from zoray.spsa.directions import Directions, make_layout, trainable_parameters
from zoray.step.codecs.sketch_shapes import share_slopes
from zoray.step.codecs.sketches import rounded_sketches

ROWS = 8
TOKENS = 512

BACKWARD_PASSES = 2
BYTES_PER_STEP = 64_000
"""With `ROWS`, the defaults of `optimizer: muon` on GPUs."""

MODELS: dict[str, dict[str, Any]] = {"Llama-8B": dict(LLAMA_8B)}

Work = dict[str, list[Kernel]]
"""The kernels of each piece of work."""


def make_model(name: str, layers: int, gpu: FakeGPU) -> Any:
    """A model in bfloat16 whose weights are fake."""
    from transformers import AutoConfig, AutoModelForCausalLM

    shape = AutoConfig.for_model(**MODELS[name] | {"num_hidden_layers": layers})
    with torch.device("meta"):
        model: Any = AutoModelForCausalLM.from_config(shape).eval()
    moved: dict[Any, Any] = {}
    with gpu.fake:
        for module in model.modules():
            for tensors in (module._parameters, module._buffers):
                for key, tensor in tensors.items():
                    if isinstance(tensor, nn.Parameter) and tensor not in moved:
                        moved[tensor] = nn.Parameter(torch.empty(tensor.shape, dtype=torch.bfloat16, device="cuda"))
                    elif tensor is not None and tensor not in moved:
                        moved[tensor] = torch.empty(tensor.shape, dtype=tensor.dtype, device="cuda")
                    tensors[key] = moved.get(tensor)
    return model


def make_batch(rows: int, tokens: int = TOKENS) -> dict[str, torch.Tensor]:
    """Rows of tokens, all of them labeled."""
    ids = torch.ones(rows, tokens, dtype=torch.int64).to("cuda:0")
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": torch.ones_like(ids)}


def run_backprop(name: str, layers: int, tokens: int = TOKENS) -> Work:
    """The kernels of a step's passes and of its update. Sketches have the ranks that they have in the whole model."""
    with FakeGPU(autograd=True) as gpu:
        model = make_model(name, layers, gpu)
        batch = make_batch(ROWS, tokens)
        freeze_all_but_matrices(model, ())
        memory = WeightStore(model, Directions(make_layout(trainable_parameters(model)), 0))
        specs = memory.directions.layout.specs
        share = BYTES_PER_STEP * layers // MODELS[name]["num_hidden_layers"] - BYTES_PER_SKETCH * len(specs)
        by_name = share_slopes(specs, share)
        ranks = tuple(by_name[spec.name] for spec in specs)
        losses = ModelLoss(model, True, model.get_output_embeddings())
        runner = BackwardRunner(model, memory, losses, Objective())
        sketches = SketchUpdate(ranks, (1.0,) * len(ranks), bytes(sum(left * right for left, right in ranks)))
        commit = make_commit(0, 0.0, 1.0, 1.0, (), bytes(32), sketches=sketches)
        return {
            "passes": gpu.run(lambda: [sketched_pass(runner, batch, ranks) for _ in range(BACKWARD_PASSES)]),
            "update": gpu.run(lambda: memory.apply([commit])),
        }


def sketched_pass(runner: BackwardRunner, batch: dict[str, torch.Tensor], ranks: tuple[tuple[int, int], ...]) -> None:
    """A backward pass of Muon, with all that it copies to the host."""
    losses, taps = runner.backward(0, batch, ranks)
    losses.mean()
    rounded_sketches(taps.sketches, ranks, int(losses.counts.sum()))


def synchronizations(kernels: list[Kernel]) -> int:
    """How often the host waits for the GPU."""
    return sum(isinstance(kernel, Synchronization) for kernel in kernels)
