"""Layer by layer: the perturbed forward against a module whose weights were really perturbed."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn
from transformers import DebertaV2Config, DebertaV2ForSequenceClassification
from transformers.modeling_outputs import BaseModelOutput
from transformers.models.llama.modeling_llama import LlamaRMSNorm
from transformers.pytorch_utils import Conv1D

from tests.support.directions import bits, dense, really_perturbed
from zoray.model.forward.layers import CopiedModule, EmbeddingLayer, LinearLayer, NormLayer
from zoray.model.forward.perturbed_model import PerturbedModel
from zoray.model.forward.rows import FEW, MORE, RowsUnclear, find_rows, recorded_calls
from zoray.model.forward.slots import Point
from zoray.model.replica import Replica

ROWS, EPSILON = 3, 0.05


class Subclass(nn.Embedding):
    """Is given a mask, not tokens, like OPT's learned positions."""

    def forward(self, mask: torch.Tensor) -> torch.Tensor:
        return super().forward(mask.long().cumsum(1))


class Scale(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(8))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * self.weight


class Positions(nn.Module):
    """Looks positions up once for all rows."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(20, 8), nn.Embedding(40, 8)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.tokens(ids) + self.places(torch.arange(ids.shape[1])[None])


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(20, 8), nn.Linear(8, 20, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.head(self.embed(ids))


def floats(*shape: int) -> torch.Tensor:
    return torch.randn(ROWS, *shape, generator=torch.Generator().manual_seed(1))


def tokens(*shape: int) -> torch.Tensor:
    return torch.randint(0, 20, (ROWS, *shape), generator=torch.Generator().manual_seed(1))


def frozen(module: nn.Module, *names: str) -> nn.Module:
    for name in names:
        module.get_parameter(name).requires_grad_(False)
    return module


LAYERS: dict[str, tuple[Callable[[], nn.Module], torch.Tensor, type | None]] = {
    "linear": (lambda: nn.Linear(8, 12), floats(5, 8), LinearLayer),
    "linear of rows": (lambda: nn.Linear(8, 12), floats(8), LinearLayer),
    "linear without bias": (lambda: nn.Linear(8, 12, bias=False), floats(5, 8), LinearLayer),
    "linear, bias alone": (lambda: frozen(nn.Linear(8, 12), "weight"), floats(5, 8), LinearLayer),
    "linear, weight alone": (lambda: frozen(nn.Linear(8, 12), "bias"), floats(5, 8), LinearLayer),
    "linear to one output": (lambda: nn.Linear(8, 1), floats(5, 8), LinearLayer),
    "conv1d of gpt2": (lambda: Conv1D(12, 8), floats(5, 8), LinearLayer),
    "embedding": (lambda: nn.Embedding(20, 8), tokens(5), EmbeddingLayer),
    "embedding of one token a row": (lambda: nn.Embedding(20, 8), tokens(), EmbeddingLayer),
    "embedding subclass": (lambda: Subclass(20, 8), torch.ones(ROWS, 5), EmbeddingLayer),
    "layer norm": (lambda: nn.LayerNorm(8), floats(5, 8), NormLayer),
    "layer norm, bias alone": (lambda: frozen(nn.LayerNorm(8), "weight"), floats(5, 8), NormLayer),
    "layer norm over a matrix": (lambda: nn.LayerNorm((5, 8)), floats(5, 8), CopiedModule),
    "convolution": (lambda: nn.Conv1d(5, 4, 3), floats(5, 8), CopiedModule),
    "root mean square norm": (lambda: nn.RMSNorm(8), floats(5, 8), NormLayer),
    "norm of transformers": (lambda: LlamaRMSNorm(8), floats(5, 8), NormLayer),
    "a module of its own": (Scale, floats(5, 8), NormLayer),
    "positions shared by all rows": (Positions, tokens(2 * ROWS), None),
    "tied weights": (Tied, tokens(5), None),
}


def random(make: Callable[[], nn.Module]) -> nn.Module:
    torch.manual_seed(0)
    module = make().eval()
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.add_(0.3 * torch.randn_like(parameter))
    return module


def perturbed(replica: Replica, x: torch.Tensor) -> PerturbedModel:
    """The model of a replica, with what its modules are given already known."""
    model, calls = PerturbedModel(replica.model, replica.directions), []
    for count in (FEW, MORE):
        with torch.no_grad(), recorded_calls({m: layer.name for m, layer in model.layers.items()}) as recorded:
            replica.model(x[:count])
        calls.append(recorded)
    rows = find_rows(calls[0], calls[1])
    for layer in model.layers.values():
        layer.rows = rows.get(layer.name, ())
    return model


def run(model: PerturbedModel, x: torch.Tensor, points: list[Point]) -> Any:
    """The rows `x` at each of the points."""
    with torch.no_grad(), model.perturbed(model.slots.upload(points, EPSILON, x.device), len(points) * len(x)):
        return model.model(torch.cat([x] * len(points)))


POINTS: list[Point] = [((4, 2), 1), ((4, 2), -1), ((4, 3), 1), ((0, 0), 0)]


@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_is_perturbed_as_if_its_weights_were(name: str) -> None:
    """Rows at several points in one forward, if the layer can do that, and at one point."""
    make, x, kind = LAYERS[name]
    replica = Replica(random(make))
    model = perturbed(replica, x)
    if kind is not None:
        assert isinstance(model.layers[replica.model], kind)
    before = {key: (id(p), p.data_ptr(), bits(p)) for key, p in replica.model.named_parameters()}
    with torch.no_grad():
        expected = [really_perturbed(replica.model, replica, *at, sign * EPSILON)(x) for at, sign in POINTS]
    for output, point in zip(expected, POINTS, strict=True):
        torch.testing.assert_close(run(model, x, [point]), output, atol=2e-6, rtol=2e-5)
    if model.shared_by_rows is None:
        torch.testing.assert_close(run(model, x, POINTS), torch.cat(expected), atol=2e-6, rtol=2e-5)
    else:
        with pytest.raises(RowsUnclear, match="one value at a time"):
            run(model, x, POINTS)
    assert float((expected[0] - expected[1]).abs().max()) > 1e-3
    for key, parameter in replica.model.named_parameters():
        assert (id(parameter), parameter.data_ptr()) == before[key][:2] and torch.equal(bits(parameter), before[key][2])
    assert not any("forward" in module.__dict__ for module in replica.model.modules())


def test_rows_do_not_see_each_other() -> None:
    """Changing the direction of one row changes the output of no other row."""
    replica = Replica(random(lambda: nn.Sequential(nn.Linear(8, 12), nn.LayerNorm(12), nn.Linear(12, 4))))
    model, x = perturbed(replica, floats(5, 8)), floats(5, 8)
    one, other = (run(model, x, [*POINTS[:2], point]) for point in (POINTS[2], POINTS[3]))
    assert torch.equal(one[: 2 * ROWS], other[: 2 * ROWS]) and not torch.equal(one[2 * ROWS :], other[2 * ROWS :])


class Pair(NamedTuple):
    first: torch.Tensor
    rest: list[torch.Tensor]


class Structured(nn.Module):
    """Owns a parameter, is given a dictionary, and returns its output in some structure."""

    def __init__(self, wrap: Callable[[torch.Tensor], Any]) -> None:
        super().__init__()
        self.weight, self.wrap = nn.Parameter(torch.randn(8)), wrap

    def forward(self, inputs: dict[str, torch.Tensor], shared: torch.Tensor) -> Any:
        return self.wrap(inputs["x"] * self.weight + shared)


@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda y: (y, None, 3), lambda out: out[0]),
        (lambda y: {"y": [y]}, lambda out: out["y"][0]),
        (lambda y: Pair(y, [y]), lambda out: out.rest[0]),
        (lambda y: BaseModelOutput(last_hidden_state=y), lambda out: out.last_hidden_state),
    ],
)
def test_inputs_and_outputs_may_have_any_structure(
    wrap: Callable[[torch.Tensor], Any], unwrap: Callable[[Any], torch.Tensor]
) -> None:
    replica = Replica(Structured(wrap))
    model = PerturbedModel(replica.model, replica.directions)
    x, shared = floats(5, 8), torch.randn(1, 5, 8)
    with torch.no_grad(), model.perturbed(model.slots.upload(POINTS[:1], EPSILON, x.device), ROWS):
        found = replica.model({"x": x}, shared=shared)
    z = EPSILON * dense(replica.directions, (4, 2), replica.layout.specs[0])
    weight = replica.model.get_parameter("weight").detach()
    assert type(found) is type(wrap(x))
    torch.testing.assert_close(unwrap(found), x * (weight + z) + shared)


class Calls(nn.Module):
    """Gives a linear layer whatever `make` makes of the rows."""

    def __init__(self, make: Callable[[torch.Tensor], list[torch.Tensor]]) -> None:
        super().__init__()
        self.inner, self.make = nn.Linear(8, 8), make

    def forward(self, x: torch.Tensor) -> None:
        for tensor in self.make(x):
            self.inner(tensor)


@pytest.mark.parametrize(
    ("make", "found"),
    [
        (lambda x: [x], True),
        (lambda x: [x.flatten(0, 1), x.repeat_interleave(7, 0)], True),
        (lambda x: [x[:1], x[1:2]], False),
        (lambda x: [x[0]], "(5, 8) for 2 rows and (5, 8) for 3"),
        (lambda x: [x.transpose(0, 1)], "(5, 2, 8) for 2 rows and (5, 3, 8) for 3"),
        (lambda x: [torch.cat([x, x[:1]])], "(3, 5, 8) for 2 rows and (4, 5, 8) for 3"),
        (lambda x: [x[:, : len(x)]], "(2, 2, 8) for 2 rows and (3, 3, 8) for 3"),
        (lambda x: list(x[:, None]), "depends on the rows"),
        (lambda x: [x, x[:1]], "with the rows and without"),
    ],
)
def test_where_the_rows_are(make: Callable[[torch.Tensor], list[torch.Tensor]], found: bool | str) -> None:
    replica = Replica(random(lambda: Calls(make)))
    if isinstance(found, str):
        with pytest.raises(RowsUnclear) as fault:
            perturbed(replica, floats(5, 8))
        assert found in str(fault.value)
    else:
        assert perturbed(replica, floats(5, 8)).layers[replica.model.inner].rows == (found,)


def test_a_module_that_was_never_called_is_not_trusted() -> None:
    class Sometimes(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.first, self.second = nn.Linear(8, 8), nn.Linear(8, 8)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.second(self.first(x)) if x.shape[1] > 5 else self.first(x)

    replica = Replica(random(Sometimes))
    model = perturbed(replica, floats(5, 8))
    run(model, floats(5, 8), POINTS)
    run(model, floats(6, 8), POINTS[:1])
    with pytest.raises(RowsUnclear, match="second is called"):
        run(model, floats(6, 8), POINTS)


def test_a_forward_that_another_library_has_put_there_still_runs() -> None:
    layer, calls = nn.Linear(8, 8), list[int]()

    def hooked(x: torch.Tensor) -> torch.Tensor:
        calls.append(len(x))
        return nn.Linear.forward(layer, x)

    layer.forward = hooked  # type: ignore[method-assign]
    replica = Replica(layer)
    run(PerturbedModel(layer, replica.directions), floats(5, 8), POINTS[:1])
    assert calls and layer.__dict__["forward"] is hooked


def test_weights_that_are_an_input_are_perturbed_in_16_bits_too() -> None:
    """DeBERTa gives its table of relative positions to a norm."""
    sizes = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 64}
    positions = {"relative_attention": True, "position_buckets": 8, "pos_att_type": ["p2c", "c2p"]}
    config = DebertaV2Config(vocab_size=20, norm_rel_ebd="layer_norm", initializer_range=0.5, **sizes, **positions)
    model = random(lambda: DebertaV2ForSequenceClassification(config)).bfloat16()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("rel_embeddings" in name)
    replica = Replica(model)
    batch = {"input_ids": tokens(12), "attention_mask": torch.ones(ROWS, 12), "labels": torch.tensor([0, 1, 1])}
    replica.run_self_check(batch)
    assert all(replica.probe(0, number, batch, epsilon=0.01).slope for number in range(3))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("kind", [nn.LayerNorm, nn.RMSNorm])
def test_a_norm_of_ones_is_perturbed_in_float32(dtype: torch.dtype, kind: type[nn.Module]) -> None:
    """In half precision 1 + 2e-4 is 1: perturbing the stored vector would perturb nothing."""
    replica = Replica(kind(64).to(dtype))
    x = torch.randn(ROWS, 500, 64, generator=torch.Generator().manual_seed(2)).to(dtype)
    model, outputs = PerturbedModel(replica.model, replica.directions), []
    for sign in (1, -1):
        with torch.no_grad(), model.perturbed(model.slots.upload([((0, 0), sign)], 2e-4, x.device), ROWS):
            outputs.append(replica.model(x))
    assert outputs[0].dtype == dtype
    z = dense(replica.directions, (0, 0), next(spec for spec in replica.layout.specs if spec.name == "weight"))
    moved = ((outputs[0].double() - outputs[1].double()) * z * x.double().sign()).mean()
    # Each output is rounded, but on average they move by 2 epsilon E|x|.
    assert float(moved) == pytest.approx(4e-4 * (2 / math.pi) ** 0.5, rel=0.2)
