"""AdamW works on a chunk of the weights at a time, with the bits of a step on all of them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from tests.support.tensor_sizes import Largest
from zoray.errors import ConfigError
from zoray.ledger.commits import HASH_SIZE, RoundedSlopes, float32, make_commit
from zoray.spsa.directions import make_layout
from zoray.spsa.update import exact
from zoray.spsa.update.reference import Shard
from zoray.step.codecs.slopes import SlopeCodec
from zoray.step.optimizers import moments
from zoray.step.optimizers.adamw import AdamW, check_commit_size
from zoray.system.graphs import Graphs

DTYPES = (torch.bfloat16, torch.float32, torch.float16)
RAGGED = [(7, 301), (5,), (40, 64), (130,), (3, 700)]
WHOLE_BLOCKS = [(8, 256), (128,), (40, 64)]


def trained(rule: AdamW, shapes: list[tuple[int, ...]], part: slice = slice(0, None)) -> tuple[list[bytes], Any]:
    """Return the messages of three steps, and then the moments and the weights. A part of each parameter is held."""
    random = torch.Generator().manual_seed(0)
    weights = {f"w{i}": torch.randn(shape, generator=random).to(DTYPES[i % 3]) for i, shape in enumerate(shapes)}
    layout = make_layout(weights)
    shards = [Shard(spec, weights[spec.name].view(-1)[part], part.start) for spec in layout.specs]
    state = rule.make_state(SimpleNamespace(directions=SimpleNamespace(layout=layout), parameters=weights))
    replica: Any = SimpleNamespace(optimizer=state, gpu_path=SimpleNamespace(graphs=Graphs()))
    codec = SlopeCodec(loss=None, bits=rule.bits, seed=rule.seed)
    messages = []
    for step in range(3):
        sent = codec.rounded(replica, step, torch.randn(layout.numel, generator=random), 1.0, 2).sketches
        messages += [sent.scales, sent.slopes]
        slopes = RoundedSlopes(rule.bits, sent.scales, sent.slopes)
        commit = make_commit(step, float32(0.1), float32(0.9), 1.0, (), bytes(HASH_SIZE), [step + 1], slopes=slopes)
        state.update([commit], shards)
    return messages, state.moments | weights


@pytest.mark.parametrize(
    ("bits", "shapes", "part"),
    [(2, RAGGED, slice(0, None)), (1, WHOLE_BLOCKS, slice(0, None)), (8, RAGGED, slice(3, 900))],
)
def test_chunks_change_no_bit(bits: int, shapes: Any, part: slice, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = trained(AdamW(bits), shapes, part)
    monkeypatch.setattr(moments, "_CPU_CHUNK", 5 * 128)
    for kept in (0, 1 << 20):
        monkeypatch.setattr(moments, "_KEPT_SIZES", kept)
        messages, tensors = trained(AdamW(bits), shapes, part)
        assert messages == expected[0]
        torch.testing.assert_close(tensors, expected[1], rtol=0, atol=0)


def test_a_step_makes_one_tensor_of_all_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moments, "_CPU_CHUNK", 1 << 15)
    monkeypatch.setattr(exact, "_NORM_BLOCKS", 1 << 8)
    sizes = []

    class Allocations(Largest):
        def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            self.elements = 0
            result = super().__torch_dispatch__(function, types, args, kwargs)
            if not any(output.alias_info for output in function._schema.returns):
                sizes.append(self.elements)
            return result

    with Allocations():
        trained(AdamW(), [(1000, 131)])
    # The weights in two dtypes and the two moments; then the gradient of each pass, and that of each commit.
    assert sum(size > 1 << 15 for size in sizes) == 4 + 3 * 2


def test_a_users_direction_gets_all_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moments, "_CPU_CHUNK", 128)
    seen = set()

    class Own(AdamW):
        def direction(self, gradient: torch.Tensor, moments: dict[str, torch.Tensor], count: int) -> torch.Tensor:
            seen.add(tuple(gradient.shape))
            return super().direction(gradient, moments, count)

    trained(Own(), WHOLE_BLOCKS)
    assert seen == {(37, 128)}


def test_the_size_of_a_commit_is_checked_from_the_number_of_weights() -> None:
    check_commit_size(830_000_000, 2)
    with pytest.raises(ConfigError, match="830,000,000"):
        check_commit_size(830_000_000, 4)
