"""What packed attention asks of a device that is no CPU. The meta device stands in for a GPU."""

import pytest
import torch
from torch.nn.attention.bias import CausalBias
from torch.nn.functional import scaled_dot_product_attention

from zoray.model.forward.packed_rows import RowTree


@pytest.fixture
def kernel_calls(monkeypatch):
    """The heads of the queries and the keys, `enable_gqa` and the kind of mask, of each call of attention."""
    calls = []

    def attention(query, key, value, attn_mask, is_causal, enable_gqa=False, **_):
        mask = "causal" if is_causal else "lower right" if isinstance(attn_mask, CausalBias) else "dense"
        calls.append((query.shape[1], key.shape[1], enable_gqa, mask))
        return query

    monkeypatch.setattr("torch.nn.functional.scaled_dot_product_attention", attention)
    return calls


def on_gpu(tokens):
    return [torch.zeros(1, heads, tokens, 8, device="meta") for heads in (6, 2, 2)]


@pytest.mark.parametrize(("has_flash", "heads"), [(False, 6), (True, 2)])
def test_keys_are_repeated_on_a_gpu_without_flash_attention(has_flash, heads, kernel_calls, monkeypatch):
    monkeypatch.setattr("torch.backends.cuda.can_use_flash_attention", lambda _: has_flash)
    RowTree([[0] * 4, [0], [0] * 2], shares=False).on(torch.device("meta")).attend(*on_gpu(7), None)
    assert kernel_calls == [(6, heads, has_flash, "causal")] * 3


def test_only_rows_with_few_tokens_of_their_own_get_a_mask(kernel_calls, monkeypatch):
    monkeypatch.setattr("torch.backends.cuda.can_use_flash_attention", lambda _: True)
    rows = [[0] * 50 + [token] * length for token, length in ((1, 90), (2, 70), (3, 2), (4, 3))]
    RowTree(rows).on(torch.device("meta")).attend(*on_gpu(215), None)
    assert kernel_calls == [(6, 2, True, "causal"), (6, 2, True, "lower right"), (6, 6, False, "dense")]


def test_copies_of_a_tree_stay_on_the_fused_kernel(kernel_calls, monkeypatch):
    monkeypatch.setattr("torch.backends.cuda.can_use_flash_attention", lambda _: True)
    rows = [[0] * 400 + [token] * 50 for token in (1, 2)]
    copies = [tensor.expand(8, -1, -1, -1) for tensor in on_gpu(500)]
    assert RowTree(rows).on(torch.device("meta")).attend(*copies, None).shape == (8, 500, 6, 8)
    assert kernel_calls == [(48, 16, True, "causal"), (48, 16, True, "lower right")]


@pytest.mark.parametrize("value_features", [8, 4])
def test_a_tree_gives_each_row_the_attention_and_the_gradient_that_it_has_alone(value_features):
    torch.manual_seed(0)
    rows = [[0] * 5 + [token] * length for token, length in ((1, 40), (1, 2), (2, 35), (3, 2), (1, 43), (4, 1))]
    tree = RowTree(rows)
    shapes = (6, 8), (2, 8), (2, value_features)
    nodes = len(tree.on(torch.device("cpu")).tokens)
    inputs = [torch.randn(1, heads, nodes, size, requires_grad=True) for heads, size in shapes]
    paths = [path[: len(row)] for path, row in zip(tree.paths(48), rows, strict=True)]

    def with_gradients(outputs):
        output = torch.cat(outputs, 1)
        return output, *torch.autograd.grad(output.square().sum(), inputs)

    def alone(path):
        own = (tensor[:, :, path] for tensor in inputs)
        return scaled_dot_product_attention(*own, is_causal=True, scale=0.3, enable_gqa=True).transpose(1, 2)

    together = tree.on(torch.device("cpu")).attend(*inputs, 0.3)
    expected = with_gradients([alone(path) for path in paths])
    torch.testing.assert_close(with_gradients([together[:, path] for path in paths]), expected, atol=1e-4, rtol=1e-4)
