"""Models of unusual code: each gets the fastest way to run that is right for it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional

from tests.support.directions import dense, really_perturbed
from zoray.model.forward.batch import shorten_rows
from zoray.model.forward.loss import RowLosses
from zoray.model.replica import Replica

ROWS, WIDTH, CLASSES = 4, 16, 5


class Plain(nn.Module):
    """Embeds, lets `core` do something, classifies the mean."""

    def __init__(self, core: nn.Module) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.core, self.head = nn.Embedding(20, WIDTH), core, nn.Linear(WIDTH, CLASSES)

    def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
        return self.head(self.core(self.embed(input_ids)).mean(1))


class Attention(nn.Module):
    """`nn.MultiheadAttention` uses the weight of its output projection without calling that module."""

    def __init__(self) -> None:
        super().__init__()
        self.attention = nn.MultiheadAttention(WIDTH, 4, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.attention(x, x, x, need_weights=False)[0]


class Encoder(nn.Module):
    """Its layers have a fused kernel that reads all their weights and calls none of their modules."""

    def __init__(self) -> None:
        super().__init__()
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 32, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layers(x)


class Scaled(nn.Linear):
    """A linear layer that is not `nn.Linear`."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * 3


class Private(nn.Module):
    """Keeps a reference of its own to its weight."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(WIDTH, WIDTH))
        self._own = [self.weight]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x @ self._own[0]


class Borrowed(nn.Module):
    """Uses the weight of a module that it also calls."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layer(x) @ self.layer.weight


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(WIDTH, WIDTH, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.lstm(x)[0]


class SequenceFirst(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.inner(x.transpose(0, 1)).relu().transpose(0, 1)


class Reversing(nn.Module):
    """Calls its layer with the rows in another order."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.inner(x.flip(0)).tanh().flip(0)


class Experts(nn.Module):
    """Sends each token to an expert that its content chooses."""

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.ModuleList([nn.Linear(WIDTH, WIDTH) for _ in range(2)])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        flat, out = x.flatten(0, 1), torch.empty_like(x.flatten(0, 1))
        for i, expert in enumerate(self.experts):
            chosen = (flat[:, 0] > 0) == bool(i)
            out[chosen] = expert(flat[chosen]).tanh()
        return out.view(x.shape)


class Relative(nn.Module):
    """Mixes the places of a sequence by a bias that is looked up by (T, T) indices; it hardly shows in the loss."""

    def __init__(self) -> None:
        super().__init__()
        self.bias = nn.Embedding(40, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        places = torch.arange(x.shape[1])
        bias = self.bias((places[:, None] - places[None]).abs())[..., 0]
        return x + 1e-3 * (bias.softmax(-1) @ x)


class Crossed(nn.Module):
    """Multiplies a table shared by all rows into heads, of which there are as many as rows of both signs."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(40, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = x.view(len(x), x.shape[1], 2 * ROWS, 2).transpose(1, 2)
        heads = heads * (1 + 1e-3 * self.table(torch.arange(x.shape[1])[None]))
        return heads.transpose(1, 2).reshape(x.shape)


def batch(length: int = 6, rows: int = ROWS) -> dict[str, torch.Tensor]:
    ids = torch.randint(0, 20, (rows, length), generator=torch.Generator().manual_seed(1))
    return {"input_ids": ids, "labels": torch.arange(rows)}


def own_loss(model: nn.Module, data: Any) -> RowLosses:
    losses = functional.cross_entropy(model(data["input_ids"]).double(), data["labels"], reduction="none")
    return RowLosses(losses, torch.ones_like(data["labels"]))


def agrees(model: nn.Module, replica: Replica, data: dict[str, torch.Tensor]) -> None:
    assert replica.probers.checked is not None
    points = [((2, 1), 1), ((2, 1), -1), ((2, 0), 1), ((2, 1), 0)]
    found = replica.probers.checked.losses(points, [data] * 4, 1e-2)
    with torch.no_grad():
        expected = [own_loss(really_perturbed(model, replica, *at, s * 1e-2), data).mean() for at, s in points]
    assert [each.loss for each in found] == pytest.approx(expected, abs=2e-6)


@pytest.mark.parametrize("loss", [None, own_loss])
def test_rows_with_directions_of_their_own_where_that_is_right(loss: Any) -> None:
    model = Plain(nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh()))
    replica = Replica(model, loss=loss)
    checked = replica.run_self_check(batch())
    assert checked.by_row and not checked.reasons, checked.reasons
    for length in (6, 2 * ROWS):
        agrees(model, replica, batch(length))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("core", "reason"),
    [
        (Recurrent(), "core.lstm (LSTM) needs copies of its weights"),
        (Scaled(WIDTH, WIDTH), "core (Scaled) needs copies"),
        (Attention(), "core.attention (MultiheadAttention) needs copies"),
        (Encoder(), "needs copies"),
        (Private(), "core (Private) needs copies"),
        (Borrowed(), "core (Borrowed) needs copies"),
        (SequenceFirst(), "the rows are not in front of a tensor that core.inner is given"),
        (Reversing(), "rows come out wrong together"),
        (Experts(), "core.experts"),
        (Relative(), "the rows are not in front of a tensor that core.bias is given"),
        (Crossed(), "the model refuses another number of rows"),
    ],
)
@pytest.mark.parametrize("length", [6, 2 * ROWS])
def test_a_forward_for_each_point_where_one_for_all_would_be_wrong(core: nn.Module, reason: str, length: int) -> None:
    """Whatever the length of the first batch, which may be the number of rows."""
    model = Plain(core)
    replica = Replica(model)
    checked = replica.run_self_check(batch(length))
    assert not checked.by_row and reason in checked.reasons[0], checked.reasons
    agrees(model, replica, batch(2 * ROWS))


class Large(nn.Module):
    """Has no memory for more rows than the first batch has."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x if len(x) <= ROWS else torch.empty(2**52)


def test_a_lack_of_memory_is_not_taken_for_a_property_of_the_model() -> None:
    """Or this replica would run the model in another way than others, and be refused."""
    with pytest.raises(RuntimeError, match="can't allocate memory"):
        Replica(Plain(Large())).run_self_check(batch())


def test_a_full_gpu_is_not_taken_for_a_property_of_the_model() -> None:
    def fail(module: nn.Module, args: Any) -> None:
        if len(args[0]) > ROWS:
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")

    model = Plain(nn.Identity())
    model.core.register_forward_pre_hook(fail)
    with pytest.raises(RuntimeError, match="ALLOC_FAILED"):
        Replica(model).run_self_check(batch())


def test_a_loss_that_mixes_rows_takes_two_forwards() -> None:
    def contrastive(model: nn.Module, data: Any) -> RowLosses:
        return RowLosses(own_loss(model, data).sums.sum().sqrt() * data["labels"], data["labels"] + 1)

    checked = Replica(Plain(nn.Identity()), loss=contrastive).run_self_check(batch())
    assert not checked.by_row and "rows come out wrong together" in checked.reasons[0]


def test_a_loss_may_read_parameters_itself() -> None:
    class Bare(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.w = nn.Parameter(torch.zeros(5))

    target = torch.arange(5.0)

    def bowl(net: Any, data: Any) -> RowLosses:
        loss = (net.w - target).double().square().sum()
        return RowLosses(loss.expand(len(data["x"])), torch.ones(len(data["x"]), dtype=torch.int64))

    replica = Replica(Bare(), loss=bowl)
    z = dense(replica.directions, (0, 3), replica.layout.specs[0])
    found = replica.probe(0, 3, {"x": torch.zeros(1)}, 1e-3).slope
    assert found == pytest.approx(float(-2 * (target * z).sum()), abs=1e-3)
    assert replica.self_check is not None and "uses weights" in replica.self_check.reasons[0]


class Widths(nn.Module):
    """Looks a table up by (1, T) indices, and by (T, T) ones in longer sequences."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.words, self.places, self.head = nn.Embedding(20, 8), nn.Embedding(40, 8), nn.Linear(8, 5)

    def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
        places = torch.arange(input_ids.shape[1], device=input_ids.device)
        x = self.words(input_ids)
        if input_ids.shape[1] <= 6:
            return self.head((x * self.places(places[None])).mean(1))
        pairs = self.places((places[:, None] - places[None]).abs())
        return self.head((x * pairs.mean(1)).mean(1))


def test_a_later_batch_that_needs_two_forwards_takes_them() -> None:
    model = Widths()
    replica = Replica(model)
    assert replica.run_self_check(batch(5)).by_row
    for length in (5, 8, 9, 16, 5):
        agrees(model, replica, batch(length))


@pytest.mark.parametrize("rows", [1, 2])
def test_a_batch_of_few_rows_proves_as_much(rows: int) -> None:
    assert Replica(Plain(nn.LayerNorm(WIDTH))).run_self_check(batch(9, rows)).by_row
    assert not Replica(Plain(Experts())).run_self_check(batch(9, rows)).by_row


def test_short_rows_keep_their_first_token_their_last_label_and_some_padding():
    ids = torch.tensor([[1, 2, 3, 4, 5, 6, 7, 8], [1, 2, 3, 4, 5, 6, 0, 0], [1, 2, 0, 0, 0, 0, 0, 0]])
    labels = ids.where(ids == ids.amax(1, keepdim=True), -100)
    short = shorten_rows({"input_ids": ids, "attention_mask": ids.sign(), "labels": labels}, 4)
    assert short["input_ids"].tolist() == [[1, 6, 7, 8], [1, 5, 6, 0], [1, 2, 0, 0]]
    assert short["labels"].amax(1).tolist() == [8, 6, 2]
    assert torch.equal(short["attention_mask"], short["input_ids"].sign())


def test_a_model_that_needs_long_rows_is_tried_on_them():
    class Pooling(Plain):
        def forward(self, input_ids, attention_mask):
            return self.head(self.embed(input_ids)[:, 10])

    rows = batch(12)
    assert Replica(Pooling(nn.Identity())).run_self_check(rows | {"attention_mask": rows["input_ids"] >= 0}).by_row
