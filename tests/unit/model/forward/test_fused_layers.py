"""The faster forwards compute what the modules do, keep less, and leave other modules alone."""

import pytest
import torch
from torch import nn
from torch.nn import functional
from transformers import LlamaConfig
from transformers.models.gemma3.modeling_gemma3 import Gemma3RMSNorm
from transformers.models.llama.modeling_llama import LlamaMLP, LlamaRMSNorm
from transformers.models.t5.modeling_t5 import T5LayerNorm

from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from zoray.model.forward.batch import IGNORED, cut_rows
from zoray.model.forward.frozen_head import FrozenLogits
from zoray.model.forward.lean import lean_forward, origin_of
from zoray.model.forward.linear import linear
from zoray.run_file.load import load


def mlp(kind=LlamaMLP, activation="silu"):
    return kind(LlamaConfig(hidden_size=32, intermediate_size=48, hidden_act=activation)).requires_grad_(False)


def norm(kind=LlamaRMSNorm):
    module = kind(32).requires_grad_(False)
    module.weight.normal_()
    return module


class Clipped(LlamaMLP):
    def forward(self, x):
        return self.down_proj(self.act_fn(self.gate_proj(x)) * self.up_proj(x).clamp(max=100))


class Centered(LlamaRMSNorm):
    def forward(self, x):
        return super().forward(x - x.mean(-1, keepdim=True))


@pytest.mark.parametrize("make", [mlp, norm])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-5), (torch.bfloat16, 0.02)])
def test_outputs_and_gradients_are_the_modules(make, dtype, tolerance):
    torch.manual_seed(0)
    module = make().to(dtype)
    x = torch.randn(2, 5, 32, dtype=dtype, requires_grad=True)
    delta = torch.randn_like(x)
    ours, plain = ((output, *torch.autograd.grad(output, x, delta)) for output in (lean_forward(module)(x), module(x)))
    torch.testing.assert_close(ours, plain, atol=tolerance, rtol=tolerance)
    with torch.no_grad():
        assert torch.equal(lean_forward(module)(x), ours[0])


def test_modules_that_compute_something_else_or_are_trained_are_left_alone():
    others = [mlp(Clipped), mlp(activation="gelu"), norm(Centered), norm(Gemma3RMSNorm), LlamaRMSNorm(32), nn.SiLU()]
    assert [lean_forward(module) for module in others] == [None] * len(others)


def test_a_norm_of_another_dtype_than_its_input_returns_what_the_module_does():
    module = norm(T5LayerNorm).half()
    x = torch.randn(3, 32)
    torch.testing.assert_close(lean_forward(module)(x), module(x))


def test_an_output_that_was_changed_in_place_is_kept_itself():
    output = lean_forward(norm())(torch.randn(3, 32, requires_grad=True))
    for _ in range(2):
        origin = origin_of(output)
        assert torch.equal(origin.rows.take(origin.inputs), output)
        output *= 2


def test_a_pass_keeps_no_logits_and_fewer_activations_for_the_same_gradient(tmp_path):
    run = LocalRun(load(write_config(tmp_path, "llama", optimizer="adamw", learning_rate=0.01)))
    next(run.steps())
    (batch,) = run.batches.of_pass(1, 0)
    runner = run.replica.prepared_runner
    weights = {parameter.untyped_storage().data_ptr() for parameter in run.model.parameters()}

    def backward(fused):
        kept = {}

        def keep(tensor):
            kept[tensor.untyped_storage().data_ptr()] = tensor
            return tensor

        runner.fused = fused
        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            _, taps = runner.backward(1, batch, run.worker.recipe.estimator.ranks, checkpointing=False)
        return taps.sketches, sum(tensor.nbytes for address, tensor in kept.items() if address not in weights)

    ours, our_bytes = backward(True)
    plain, plain_bytes = backward(False)
    assert (ours - plain).norm() < 1e-5 * plain.norm() and our_bytes < 0.8 * plain_bytes


@pytest.mark.parametrize("width", [1, 7, 100])
@pytest.mark.parametrize(("temperature", "size"), [(1.0, 1.0), (0.5, 1.0), (1.0, 40.0)])
def test_a_frozen_heads_losses_and_gradients_are_exact_ones(width, temperature, size):
    torch.manual_seed(0)
    x = (size * torch.randn(9, 6)).requires_grad_()
    weight = torch.randn(50, 6)
    bias = torch.randn(50)
    targets = torch.tensor([0, 6, 7, 49, 13, 14, 20, 20, 48])
    factors = torch.randn(9)
    ours = FrozenLogits(x, weight, bias).cross_entropies(targets[:, None], temperature, width)[:, 0]
    logits = functional.linear(x.double(), weight.double(), bias.double()) / temperature
    exact = functional.cross_entropy(logits, targets, reduction="none")
    results = [(costs, *torch.autograd.grad((factors * costs).sum(), x)) for costs in (ours, exact)]
    torch.testing.assert_close(*results, atol=1e-5 * size, rtol=1e-5)


def test_the_gradient_of_a_likely_token_is_not_lost_in_16_bits():
    torch.manual_seed(0)
    weight = torch.randn(50, 16).bfloat16()
    x = weight[3:4].clone().requires_grad_()
    targets = torch.tensor([[3]])
    (ours,) = torch.autograd.grad(FrozenLogits(x, weight, None).cross_entropies(targets, 1.0, 8).sum(), x)
    (exact,) = torch.autograd.grad(functional.cross_entropy(x.double() @ weight.double().t(), targets[0]), x)
    assert exact.norm() < 0.05 and (ours - exact).norm() < 0.1 * exact.norm()


@pytest.mark.parametrize("rows", [0, 1, 8, 40])
@pytest.mark.parametrize("outputs", [300, 8200])
def test_every_form_of_the_product_is_the_linear_layer(rows, outputs):
    torch.manual_seed(0)
    inputs = torch.randn(rows, 256), torch.randn(outputs, 256), torch.randn(outputs)
    torch.testing.assert_close(linear(*inputs), functional.linear(*inputs), atol=1e-4, rtol=1e-4)


def test_a_first_batch_is_cut_and_keeps_a_label_in_each_row():
    ids = torch.arange(20).view(2, 10)
    labels = ids.where((ids < 3) | (ids > 17), IGNORED)
    batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": labels}
    assert cut_rows(batch, 4)["labels"].tolist() == [[0, 1, 2, IGNORED], [IGNORED, IGNORED, IGNORED, 13]]
    with_images = {**batch, "pixel_values": torch.zeros(2, 3, 4, 4)}
    assert cut_rows(with_images, 4) is with_images and cut_rows(batch, 10) is batch
