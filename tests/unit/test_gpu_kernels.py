"""What sampling and packed attention ask of a device that is no CPU. The meta device stands in for a GPU."""

import math

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers.integrations.sdpa_attention import sdpa_attention_forward

from zoray._core.forward.packing import _attention
from zoray._core.rollouts.generator import _search_floats, _search_integers, draw_tokens


def test_a_gpu_samples_with_sums_of_integers():
    summed = []

    class Sums(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if "cumsum" in function.__name__:
                summed.append(args[0].dtype)
            return function(*args, **(kwargs or {}))

    with Sums():
        draw_tokens(torch.zeros(1, 50, device="meta"), [0, 0], 1.0, [1, 2], 0)
        draw_tokens(torch.zeros(1, 50), [0, 0], 1.0, [1, 2], 0)
    assert summed == [torch.int64, torch.float32]


def test_sums_of_integers_find_the_token_that_exact_arithmetic_finds():
    rng = np.random.default_rng(0)
    probabilities = torch.from_numpy(rng.normal(0, 3, (2, 20_000))).float().softmax(1)
    rows = [0, 1] * 100
    uniform = rng.random(len(rows)).tolist()
    sums = probabilities.double().numpy().cumsum(1)
    exact = torch.tensor([sums[row].searchsorted(u * sums[row, -1]) for row, u in zip(rows, uniform, strict=True)])
    assert torch.equal(_search_integers(probabilities, rows, uniform), exact)
    assert (_search_floats(probabilities, rows, uniform) == exact).float().mean() > 0.97


def test_sums_of_integers_find_no_impossible_token():
    probabilities = torch.tensor([[0.0, 0.5, 0.0, 0.5, 0.0], [math.nan] * 5])
    assert _search_integers(probabilities, [0, 0, 0, 1], [0.0, 0.5, 1 - 2**-53, 0.3]).tolist() == [1, 3, 3, 5]


def attend(query, key, value):
    module = torch.nn.Module()
    module.num_key_value_groups = 3
    output, _ = _attention(sdpa_attention_forward, module, query, key, value, None, packed_lengths=[4, 1, 2])
    assert module.num_key_value_groups == 3
    return output


@pytest.mark.parametrize(("device", "has_flash", "heads"), [("meta", False, 6), ("meta", True, 2), ("cpu", False, 2)])
def test_keys_are_repeated_on_a_gpu_without_flash_attention(device, has_flash, heads, monkeypatch):
    calls = []

    def attention(query, key, value, enable_gqa=False, **_):
        calls.append((key.shape[1], value.shape[1], enable_gqa))
        return query

    monkeypatch.setattr("torch.nn.functional.scaled_dot_product_attention", attention)
    if has_flash:
        monkeypatch.setattr("torch.backends.cuda.can_use_flash_attention", lambda _: True)
    attend(*(torch.zeros(1, count, 7, 8, device=device) for count in (6, 2, 2)))
    assert set(calls) == {(heads, heads, heads < 6)}


@pytest.mark.parametrize("value_features", [8, 4])
def test_repeated_keys_change_neither_attention_nor_its_gradient(value_features, monkeypatch):
    torch.manual_seed(0)
    inputs = [
        torch.randn(1, heads, 7, size, requires_grad=True) for heads, size in ((6, 8), (2, 8), (2, value_features))
    ]

    def results():
        output = attend(*inputs)
        return output, *torch.autograd.grad(output.square().sum(), inputs)

    grouped = results()
    monkeypatch.setattr("zoray._core.forward.packing._needs_equal_heads", lambda *_: True)
    torch.testing.assert_close(results(), grouped)
