"""Estimate a pass and a step on an H100 and an H200, without a GPU.

    python -m benchmarks.speed.roofline [--kernels]

The passes are Zoray's own, on a fake GPU (`benchmarks.support.fake_gpu`). Models have one and two layers; each further
layer takes the difference.
"""

from __future__ import annotations

import argparse
import warnings
from collections.abc import Callable
from functools import cache, partial
from itertools import product
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from benchmarks.support.fake_gpu import BANDWIDTH, FakeGPU, Kernel, Synchronization, directions_update
from benchmarks.support.figures import Figure, record
from zoray._core.backward.runner import BackwardRunner
from zoray._core.backward.selection import freeze_all_but_matrices
from zoray._core.codecs.sketch_shapes import share_slopes
from zoray._core.codecs.sketches import rounded_sketches
from zoray._core.directions import Directions, make_layout, trainable_parameters
from zoray._core.forward.compiled import CompiledForward
from zoray._core.forward.model_loss import ModelLoss
from zoray._core.forward.modules import replaced_forwards
from zoray._core.forward.objective import Objective
from zoray._core.forward.perturbed_model import PerturbedModel
from zoray._core.forward.prober import Prober
from zoray._core.forward.rows import FEW, MORE, find_rows, recorded_calls
from zoray._core.ledger.commits import BYTES_PER_SKETCH, SketchUpdate, make_commit
from zoray._core.memory.base import WeightStore
from zoray._core.memory.blocks import transformer_blocks
from zoray._core.update.rounding import stochastic_round

ROWS = 8
TOKENS = 512

BACKWARD_PASSES = 2
BYTES_PER_STEP = 64_000
"""With `ROWS`, the defaults of `estimator: backprop` on GPUs."""

SHORT = 24
"""Tokens of an SST-2 prompt."""

MODELS: dict[str, dict[str, Any]] = {
    "SmolLM2-135M": {
        "model_type": "llama",
        "num_hidden_layers": 30,
        "hidden_size": 576,
        "intermediate_size": 1536,
        "num_attention_heads": 9,
        "num_key_value_heads": 3,
        "vocab_size": 49152,
    },
    "OPT-13B": {
        "model_type": "opt",
        "num_hidden_layers": 40,
        "hidden_size": 5120,
        "word_embed_proj_dim": 5120,
        "ffn_dim": 20480,
        "num_attention_heads": 40,
    },
    "Llama-8B": {
        "model_type": "llama",
        "num_hidden_layers": 32,
        "hidden_size": 4096,
        "intermediate_size": 14336,
        "num_attention_heads": 32,
        "num_key_value_heads": 8,
        "vocab_size": 128256,
    },
}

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


def make_prober(model: Any) -> Prober:
    """What a replica runs its passes with, without the self-check, which compares numbers."""
    layers = PerturbedModel(model, Directions(make_layout(trainable_parameters(model)), 0))
    prober = Prober(layers, ModelLoss(model, True, model.get_output_embeddings()))
    calls = []
    for rows in (FEW, MORE):
        with recorded_calls({module: layer.name for module, layer in layers.layers.items()}) as recorded:
            prober.forward([((0, 0), 1)], make_batch(rows), [rows], 1e-3)
        calls.append(recorded)
    for layer in layers.layers.values():
        layer.rows = find_rows(*calls)[layer.name]
    return prober


def run_passes(
    name: str, layers: int, rows: int = ROWS, tokens: int = TOKENS, labels_per_row: int | None = None
) -> Work:
    """The kernels of a pass in which each row has its own direction and sign, and of the same rows without."""
    with FakeGPU() as gpu, torch.no_grad():
        gpu.labels_per_row = labels_per_row
        model = make_model(name, layers, gpu)
        prober = make_prober(model)
        batch = make_batch(rows, tokens)
        points = [((0, row // 2), 1 - row % 2 * 2) for row in range(rows)]
        prober.model.compiled = CompiledForward(model)
        compiled = CompiledForward(model)
        sizes = [parameter.numel() for parameter in model.parameters()]
        updates = {f"update {many}": [directions_update(size, many) for size in sizes] for many in (1, 16)}
        with replaced_forwards({model: compiled}):
            plain = gpu.run(lambda: prober.evaluate(batch))
        taken = gpu.run(lambda: prober.forward(points, batch, [1] * rows, 1e-3))
        if compiled.failed or prober.model.compiled.failed:
            raise RuntimeError("The model does not compile.")
        return updates | {"plain": plain, "pass": taken}


def run_backprop(name: str, layers: int, tokens: int = TOKENS) -> Work:
    """The kernels of a step with `estimator: backprop`, and of two kinds of plain passes over the same rows.

    All of them checkpoint each block, and compute the loss in the same way. Sketches have the ranks that they have in
    the whole model.
    """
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
        kernels = {
            "passes": gpu.run(lambda: [sketched_pass(runner, batch, ranks) for _ in range(BACKWARD_PASSES)]),
            "update": gpu.run(lambda: memory.apply([commit])),
            "plain with weight gradients": BACKWARD_PASSES * gpu.run(lambda: plain_backward(losses, batch)),
        }
        # The backward pass goes down to the first block's input, and computes nothing else.
        model.requires_grad_(False)
        model.get_input_embeddings().register_forward_hook(lambda *call: call[-1].requires_grad_())
        return kernels | {"plain": BACKWARD_PASSES * gpu.run(lambda: plain_backward(losses, batch))}


def sketched_pass(runner: BackwardRunner, batch: dict[str, torch.Tensor], ranks: tuple[tuple[int, int], ...]) -> None:
    """A backward pass of Muon, with all that it copies to the host."""
    losses, taps = runner.backward(0, batch, ranks)
    losses.mean()
    rounded_sketches(taps.sketches, ranks, int(losses.counts.sum()))


def plain_backward(losses: ModelLoss, batch: dict[str, torch.Tensor]) -> None:
    """A forward and a backward pass by torch's autograd, with each block checkpointed."""
    losses.checkpointing = True
    options = {"use_reentrant": False, "preserve_rng_state": False}
    blocks = {block: partial(checkpoint, block.forward, **options) for block in transformer_blocks(losses.model)}
    with replaced_forwards(blocks):
        losses(batch).sums.sum().backward()


def synchronizations(kernels: list[Kernel]) -> int:
    """How often the host waits for the GPU."""
    return sum(isinstance(kernel, Synchronization) for kernel in kernels)


def run_recorded(name: str, layers: int) -> Work:
    """The kernels of what was timed on an H100 in November 2026, at commit ba273c9. None of it was compiled."""
    with FakeGPU() as gpu, torch.no_grad():
        model = make_model(name, layers, gpu)
        batch = make_batch(ROWS)
        both = make_batch(2 * ROWS)
        losses = ModelLoss(model, True, model.get_output_embeddings())
        linear = {m: partial(recorded_linear, m) for m in model.get_decoder().modules() if isinstance(m, nn.Linear)}
        norms = {m: partial(recorded_norm, m) for m in model.modules() if isinstance(m, nn.LayerNorm)}
        plain = gpu.run(lambda: model(**batch, use_cache=False))
        with replaced_forwards(linear | norms):
            probe = gpu.run(lambda: losses(both))
        block = torch.zeros(1 << 25).to("cuda:0", torch.bfloat16)
        blocks = sum(parameter.numel() for parameter in model.parameters()) // len(block)
        return {
            "two plain forwards": 2 * plain,
            "probe": probe,
            "update": blocks * gpu.run(lambda: recorded_update(block)),
        }


def recorded_linear(module: nn.Linear, x: torch.Tensor) -> torch.Tensor:
    """x W^T + bias, and a rank-1 term whose sign differs between the halves of the rows."""
    flat = x.reshape(-1, x.shape[-1])
    width, depth = module.weight.shape
    along = (flat @ flat.new_empty(depth, 1)).mul_(1e-3)
    out = flat.new_empty(len(flat), width)
    half = len(flat) // 2
    for part in (slice(0, half), slice(half, None)):
        torch.addcmul(module.bias, along[part], flat.new_empty(1, width), out=out[part])
    return out.addmm_(flat, module.weight.t()).view(*x.shape[:-1], width)


def recorded_norm(module: nn.LayerNorm, x: torch.Tensor) -> torch.Tensor:
    """A norm in float32."""
    normal = functional.layer_norm(x.float(), x.shape[-1:])
    return torch.addcmul(module.bias.float(), normal, module.weight.float(), out=torch.empty_like(x))


def recorded_update(weights: torch.Tensor) -> None:
    """An update by one direction."""
    exact = weights.add_(0.0).float().add_(0.0).addcmul_(weights.new_empty(1).float(), weights.new_empty(1).float())
    weights.copy_(stochastic_round(exact, torch.bfloat16, 0, 0))


def estimate(run: Callable[[str, int], Work], name: str, verbose: bool) -> dict[str, dict[str, float]]:
    """Seconds of each piece of work on each device, for all layers of a model."""
    one, two = run(name, 1), run(name, 2)
    seconds: dict[str, dict[str, float]] = {}
    for work in one:
        seconds[work] = {}
        for device in BANDWIDTH:
            short, long = (sum(kernel.seconds(device) for kernel in kernels[work]) for kernels in (one, two))
            seconds[work][device] = short + (MODELS[name]["num_hidden_layers"] - 1) * (long - short)
        if verbose:
            print(f"\n{name}, 2 layers, {work}: {len(two[work])} kernels, {len(two[work]) - len(one[work])} a layer")
            for kernel in two[work]:
                size = f"{kernel.flops / 1e9:8.1f} GFLOP {kernel.bytes / 1e6:8.1f} MB"
                print(f"{kernel.seconds('H100') * 1e6:8.1f} us {size}  {kernel.name[:150]}")
    return seconds


def ratios(taken: dict[str, float], plain: dict[str, float]) -> list[float]:
    """The ratio of two times on each device."""
    return [taken[device] / plain[device] for device in BANDWIDTH]


def spsa_figure(name: str, verbose: bool) -> Figure:
    """A pass and two steps with `estimator: spsa`, relative to plain forward passes."""
    seconds = estimate(run_passes, name, verbose)

    def step(directions: int) -> list[float]:
        update = seconds[f"update {directions}"]
        per_pass = {device: seconds["pass"][device] + update[device] / (2 * directions) for device in BANDWIDTH}
        return ratios(per_pass, seconds["plain"])

    return Figure(f"spsa-{name}", of_pass=ratios(seconds["pass"], seconds["plain"]), step_1=step(1), step_16=step(16))


def backprop_figure(name: str, verbose: bool) -> Figure:
    """A step with `estimator: backprop`, relative to plain forward and backward passes."""
    run = cache(run_backprop)
    seconds = estimate(run, name, verbose)
    step = {device: seconds["passes"][device] + seconds["update"][device] for device in BANDWIDTH}
    one, two = (synchronizations(run(name, layers)["passes"] + run(name, layers)["update"]) for layers in (1, 2))
    return Figure(
        f"backprop-{name}",
        step=ratios(step, seconds["plain"]),
        to_weight_gradients=ratios(step, seconds["plain with weight gradients"]),
        synchronizations=one,
        synchronizations_per_layer=two - one,
    )


def batching_gain(labels_per_row: int | None, verbose: bool) -> list[float]:
    """How many more examples a second a pass of 16 directions tries than one of a single direction."""
    run = partial(run_passes, tokens=SHORT, labels_per_row=labels_per_row)
    few, many = (estimate(partial(run, rows=rows), "SmolLM2-135M", verbose)["pass"] for rows in (8, 128))
    return [16 * ratio for ratio in ratios(few, many)]


def calibration(verbose: bool) -> Figure:
    """The estimates for `run_recorded`, relative to the seconds that an H100 took."""
    measured = {"two plain forwards": 0.325, "probe": 0.465, "update": 1.265}
    seconds = estimate(run_recorded, "OPT-13B", verbose)
    return Figure("calibration", ratios=[seconds[work]["H100"] / taken for work, taken in measured.items()])


def main() -> None:
    """Estimate, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kernels", action="store_true", help="print every kernel")
    verbose = parser.parse_args().kernels
    warnings.simplefilter("ignore")  # torch's, of fake tensors
    for figure_of, name in product((backprop_figure, spsa_figure), ("Llama-8B", "OPT-13B")):
        record(__file__, [figure_of(name, verbose)])
    batching = Figure("batching", one_label=batching_gain(1, verbose), all_labels=batching_gain(None, verbose))
    record(__file__, [batching, calibration(verbose)])


if __name__ == "__main__":
    main()
