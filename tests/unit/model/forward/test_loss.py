"""Losses of rows: those of the model itself, and a clear error where there is none."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
import transformers as hf
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from tests.support.architectures import SIZE, TEXT, batch_for, bert, gpt2, mixtral
from tests.support.directions import really_perturbed
from zoray.errors import ModelError
from zoray.model.forward.batch import IGNORED, join_batches, resize_batch, split_batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.self_check.loss import find_loss
from zoray.model.replica import Replica

VOCABULARY = 700


class WithHead(nn.Module):
    """Embeddings and a head with a bias."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.lm_head = nn.Embedding(VOCABULARY, 16), nn.Linear(16, VOCABULARY)

    def get_output_embeddings(self) -> nn.Module:
        return self.lm_head

    def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
        return self.lm_head(self.embed(input_ids))


def batch() -> dict[str, torch.Tensor]:
    ids = torch.arange(0, VOCABULARY, 11)[:60].view(4, 15)
    labels = ids.flip(1).clone()
    labels[0, :9] = labels[2, 3] = IGNORED
    return {"input_ids": ids, "labels": labels}


def exact(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    losses = functional.cross_entropy(logits.double().flatten(0, 1), labels.flatten(), reduction="none")
    return losses.view(labels.shape).sum(1)


@pytest.mark.parametrize("elements", [1, 1 << 20])
@pytest.mark.parametrize("shifted", [True, False])
@pytest.mark.parametrize("whole", [True, False])
def test_a_slice_of_the_vocabulary_at_a_time_gives_the_losses_of_the_whole(
    shifted: bool, whole: bool, elements: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zoray.model.forward.labels._CPU_LOGITS", elements)
    model, data = WithHead(), batch()
    with torch.no_grad():
        found = ModelLoss(model, shifted, None if whole else model.lm_head)(data)
        logits, labels = model(data["input_ids"]), data["labels"]
    expected = exact(logits[:, :-1], labels[:, 1:]) if shifted else exact(logits, labels)
    torch.testing.assert_close(found.sums, expected, atol=1e-5, rtol=1e-6)
    counts = (labels[:, 1:] if shifted else labels).ne(IGNORED).sum(1)
    assert found.sums.dtype == torch.float64 and torch.equal(found.counts, counts)
    assert "forward" not in model.lm_head.__dict__


@pytest.mark.parametrize("frozen", [None, "lm_head.weight", "lm_head.bias"])
def test_a_perturbed_head(frozen: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.model.forward.labels._CPU_LOGITS", 1)
    model, data = WithHead(), batch()
    if frozen is not None:
        model.get_parameter(frozen).requires_grad_(False)
    replica = Replica(model)
    checked = replica.run_self_check(data)
    assert checked.chunked and checked.by_row and replica.probers.checked is not None
    for loss, sign in zip(
        replica.probers.checked.losses([((1, 2), 1), ((1, 2), -1)], [data, data], 0.05), (1, -1), strict=True
    ):
        with torch.no_grad():
            logits = really_perturbed(model, replica, 1, 2, sign * 0.05)(data["input_ids"])
        expected = exact(logits, data["labels"]).sum() / data["labels"].ne(IGNORED).sum()
        assert loss.loss == pytest.approx(float(expected), abs=2e-6)


@pytest.mark.parametrize("whole", [True, False])
def test_a_batch_without_a_target_has_no_mean(whole: bool) -> None:
    model = WithHead()
    with torch.no_grad():
        data = {**batch(), "labels": torch.full((4, 15), IGNORED)}
        losses = ModelLoss(model, head=None if whole else model.lm_head)(data)
    assert losses.counts.tolist() == [0] * 4 and math.isnan(losses.mean()) and losses.summary().count == 0


@pytest.mark.parametrize(
    ("kind", "shifted"), [(hf.LlamaForCausalLM, True), (hf.BertForMaskedLM, False), (hf.BertLMHeadModel, True)]
)
def test_labels_are_shifted_as_the_model_does_even_if_that_changes_no_loss(kind: Any, shifted: bool) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = kind(kind.config_class(vocab_size=VOCABULARY, **sizes)).eval()
    with torch.no_grad():
        model.get_output_embeddings().weight.zero_()
        assert find_loss(model, batch()).shifted == shifted


def test_rows_with_the_label_of_nothing_are_no_targets() -> None:
    torch.manual_seed(0)
    model = bert().eval()
    data = {**batch_for(model, rows=6), "labels": torch.tensor([0, -100, 2, -100, 1, 1])}
    replica = Replica(model)
    replica.run_self_check(data)
    with torch.no_grad():
        assert replica.evaluate(data).mean() == pytest.approx(float(model(**data).loss), abs=1e-6)
    assert replica.evaluate(data).summary().count == 4


def test_one_value_per_row_is_a_regression() -> None:
    model = hf.BertForSequenceClassification(hf.BertConfig(**SIZE, num_labels=1, **TEXT)).eval()
    data = {**batch_for(model), "labels": torch.tensor([0.5, 1.0, -3.0])}
    replica = Replica(model)
    replica.run_self_check(data)
    with torch.no_grad():
        assert replica.evaluate(data).mean() == pytest.approx(float(model(**data).loss), abs=1e-6)


def audio() -> Any:
    sizes = {"conv_dim": (8,), "conv_stride": (5,), "conv_kernel": (5,), "num_conv_pos_embeddings": 4}
    sizes |= {"num_conv_pos_embedding_groups": 2, "num_feat_extract_layers": 1}
    return hf.Wav2Vec2ForCTC(hf.Wav2Vec2Config(**SIZE, **sizes, vocab_size=30))


def segments() -> Any:
    sizes = {"num_encoder_blocks": 1, "depths": [1], "sr_ratios": [1], "hidden_sizes": [8], "patch_sizes": [3]}
    sizes |= {"strides": [2], "num_attention_heads": [1], "mlp_ratios": [2], "decoder_hidden_size": 8}
    return hf.SegformerForSemanticSegmentation(hf.SegformerConfig(**sizes, num_labels=3))


def bert_with(head: str, **keys: Any) -> Any:
    return getattr(hf, f"BertFor{head}")(hf.BertConfig(**SIZE, **TEXT, **keys))


TOKENS = {"input_ids": torch.arange(12).view(2, 6) + 3}


@pytest.mark.parametrize(
    ("make", "data", "what"),
    [
        (lambda: mixtral(output_router_logits=True), {**TOKENS, "labels": TOKENS["input_ids"]}, "loss of its router"),
        (audio, {"input_values": torch.randn(2, 100), "labels": torch.ones(2, 4, dtype=torch.int64)}, "no loss is"),
        (lambda: bert_with("SequenceClassification", num_labels=3), {**TOKENS, "labels": torch.eye(3)[:2]}, "no loss"),
        (
            lambda: bert_with("QuestionAnswering"),
            {**TOKENS, "start_positions": torch.tensor([1, 2]), "end_positions": torch.tensor([2, 3])},
            "no tensor `labels`",
        ),
        (
            segments,
            {"pixel_values": torch.randn(2, 3, 16, 16), "labels": torch.zeros(2, 16, 16, dtype=torch.int64)},
            "no loss is known",
        ),
        (lambda: hf.GPT2Model(gpt2().config), {**TOKENS, "labels": torch.tensor([0, 1])}, "returns no logits"),
    ],
    ids=["router", "ctc", "multi-label", "question answering", "segmentation", "no head"],
)
def test_other_heads_need_a_loss_of_the_users_own(make: Any, data: Any, what: str) -> None:
    with pytest.raises(ModelError, match=what) as fault:
        Replica(make()).probe(0, 0, data, 1e-3)
    assert "`loss` of your own" in str(fault.value)


def test_a_loss_of_another_kind_is_refused() -> None:
    class Smoothed(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = WithHead()

        def forward(self, input_ids: torch.Tensor, labels: torch.Tensor | None = None) -> Any:
            logits = self.inner(input_ids)
            loss = None
            if labels is not None:
                loss = functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), label_smoothing=0.1)
            return hf.modeling_outputs.CausalLMOutput(loss=loss, logits=logits)

    with pytest.raises(ModelError, match=r"loss of \d\.\d+.* logits"):
        Replica(Smoothed()).run_self_check(batch())


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_loss_of_a_model_in_half_precision_is_recognized(dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    for make in (gpt2, bert):
        model = make().to(dtype)
        assert Replica(model).run_self_check(batch_for(model)).shifted == (make is gpt2)


def test_batches_are_joined_and_resized() -> None:
    data = {"ids": torch.arange(6).view(2, 3), "labels": torch.tensor([[7, 8], [9, 9]]), "shared": torch.ones(1, 4)}
    short = {**data, "ids": torch.tensor([[6], [7]]), "labels": torch.tensor([[5], [6]])}
    both = join_batches([data, short])
    assert both["ids"].tolist() == [[0, 1, 2], [3, 4, 5], [6, 0, 0], [7, 0, 0]]
    assert both["labels"].tolist() == [[7, 8], [9, 9], [5, -100], [6, -100]] and both["shared"].shape == (1, 4)
    assert join_batches([{"prompt_ids": x} for x in (data["ids"], short["ids"])])["prompt_ids"][2].tolist() == [0, 0, 6]
    assert all(torch.equal(value, data[name]) for name, value in split_batch(both, [2, 2])[0].items())
    more = resize_batch({**data, "labels": torch.tensor([7, 8])}, 3)
    assert more["ids"].tolist() == [[0, 1, 2], [3, 4, 5], [0, 0, 1]] and more["labels"].tolist() == [7, 8, 7]


rows_of_targets = st.lists(st.lists(st.floats(0, 20), max_size=5), max_size=9)


@given(rows_of_targets)
def test_a_sample_of_noise_has_the_variance_of_the_mean(rows: list[list[float]]) -> None:
    """The weights of the targets add up to 0, and their squares to as much as those of the mean's."""
    counts = torch.tensor([len(row) for row in rows], dtype=torch.int64)
    losses = RowLosses(torch.tensor([math.fsum(row) for row in rows], dtype=torch.float64), counts)
    used = [row for row in rows if row]
    if len(used) < 2:
        assert losses.noise() is None
        return
    first, second = ([x for row in half for x in row] for half in (used[: len(used) // 2], used[len(used) // 2 :]))
    n, m = len(first), len(second)
    weight = math.sqrt(n * m) / (n + m)
    weights = [weight / n] * n + [-weight / m] * m
    assert math.fsum(w * w for w in weights) == pytest.approx(1 / (n + m))
    expected = math.fsum(w * x for w, x in zip(weights, first + second, strict=True))
    assert losses.noise() == pytest.approx(expected, abs=1e-9)
