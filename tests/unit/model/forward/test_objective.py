"""Objectives without a gradient: what probes minimize, and score functions that do not fit."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.architectures import batch_for, make
from tests.support.directions import really_perturbed
from tests.support.scores import last_logit, length, margin
from zoray.data.base import score_of
from zoray.errors import ConfigError, NumericsError, RunError, ZorayError
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.objective import Candidates, Objective, Text
from zoray.model.forward.score import ACCURACY, Score
from zoray.model.replica import Replica

EPSILON = 0.05


def both(replica: Replica, batch: Any) -> tuple[float, float]:
    """What the probe of direction (0, 0) finds at theta + epsilon z and at theta - epsilon z."""
    probe = replica.probe(0, 0, batch, EPSILON)
    return probe.loss + probe.slope * EPSILON, probe.loss - probe.slope * EPSILON


def logits(replica: Replica, batch: Any, sign: int) -> torch.Tensor:
    inputs = {name: batch[name] for name in ("input_ids", "attention_mask")}
    with torch.no_grad():
        return really_perturbed(replica.model, replica, 0, 0, sign * EPSILON)(**inputs).logits


def test_accuracy_of_a_classifier() -> None:
    model = make("bert")
    replica, batch = Replica(model, objective=Objective(ACCURACY)), batch_for(model, rows=12)
    for value, sign in zip(both(replica, batch), (1, -1), strict=True):
        wrong = logits(replica, batch, sign).argmax(1) != batch["labels"]
        assert value == pytest.approx(float(wrong.double().mean()), abs=1e-6)


@pytest.mark.parametrize(("name", "function"), [("bert", margin), ("gpt2", last_logit)])
def test_a_function_is_given_the_logits_of_one_sign(name: str, function: Any) -> None:
    model = make(name)
    score = score_of(f"tests.support.scores:{function.__name__}")
    replica, batch = Replica(model, objective=Objective(score)), batch_for(model)
    checked = replica.run_self_check(batch)
    assert checked.by_row and not checked.chunked
    for value, sign in zip(both(replica, batch), (1, -1), strict=True):
        expected = -torch.as_tensor(function(logits(replica, batch, sign), batch)).double().mean()
        assert value == pytest.approx(float(expected), rel=1e-3, abs=1e-4)
    evaluated = replica.evaluate(batch)
    assert evaluated.summary().score_sum != 0


CANDIDATES = {
    "candidate": torch.tensor([0, 1, 0, 1, 2]),
    "correct": torch.tensor([1, 0, 0, 1, 1]),
    "labels": torch.zeros(5, 1, dtype=torch.int64),
}


def test_candidates_by_hand() -> None:
    losses = RowLosses(torch.tensor([2.0, 6.0, 1.0, 1.0, 9.0]).double(), torch.tensor([1, 2, 1, 1, 3]))
    found = Candidates(answer_only=False).minimized(losses, CANDIDATES)
    first, second = (torch.tensor(row).double().log_softmax(0) for row in ([-2.0, -3.0], [-1.0, -1.0, -3.0]))
    assert found.sums.tolist() == pytest.approx([-float(first[0]), -float(second[1])])
    # A tie goes to the first candidate, which is wrong here.
    assert found.correct is not None and found.correct.tolist() == [True, False]
    answer = Candidates(answer_only=True).minimized(losses, CANDIDATES)
    assert answer.sums.tolist() == [2, 1] and answer.counts.tolist() == [1, 1]
    assert Candidates(True, ACCURACY).minimized(losses, CANDIDATES).mean() == 0.5
    score = Score("margin", margin, 0.0)
    value = Candidates(True, score).minimized(losses, CANDIDATES).sums
    assert value.tolist() == [-1, 0], "candidate 1 of the second example is as likely as the best other one"


@pytest.mark.slow
@pytest.mark.parametrize("answer_only", [True, False])
def test_one_row_with_words_gives_what_a_row_for_each_candidate_gives(answer_only: bool) -> None:
    model = make("gpt2")
    ids = torch.randint(3, 97, (2, 6), generator=torch.Generator().manual_seed(0))
    words, right = torch.tensor([[5, 6, 7], [8, 9, 10]]), torch.tensor([2, 0])
    one = ids.clone()
    one[:, -1] = words.gather(1, right[:, None]).squeeze(1)
    labels = torch.full_like(one, -100)
    labels[:, -1] = one[:, -1]
    short = {"input_ids": one, "labels": labels, "words": words, "right": right}
    many = ids.repeat_interleave(3, 0)
    many[:, -1] = words.flatten()
    labels = torch.full_like(many, -100)
    labels[:, -1] = many[:, -1]
    correct = torch.nn.functional.one_hot(right, 3).flatten()
    long = {"input_ids": many, "labels": labels, "candidate": torch.arange(3).repeat(2), "correct": correct}
    found = [Replica(model, objective=Candidates(answer_only)).probe(0, 0, each, EPSILON) for each in (short, long)]
    assert found[0].loss == pytest.approx(found[1].loss, abs=1e-5)
    assert found[0].slope == pytest.approx(found[1].slope, abs=1e-4)


def write(model: Any, batch: Any) -> list[str]:
    """Four tokens for each row, as numbers."""
    prompts = {"input_ids": batch["prompt_ids"], "attention_mask": batch["prompt_mask"]}
    written = model.generate(**prompts, max_new_tokens=4, do_sample=False, pad_token_id=0)
    return [" ".join(map(str, row[-4:].tolist())) for row in written]


def test_each_text_is_written_at_a_point_of_its_own() -> None:
    """One `generate` for a pass, which writes what really perturbed weights would."""
    model = make("gpt2")
    data = batch_for(model, rows=8)
    raw = torch.tensor([[*json.dumps(["5"]).encode(), 0]] * 8)
    batch = {**data, "prompt_ids": data["input_ids"], "prompt_mask": torch.ones(8, 10).long(), "references": raw}
    objective = Text(write, score_of("tests.support.scores:length"))
    replica = Replica(model, objective=objective)
    assert replica.run_self_check(batch).by_row and replica.probers.checked is not None
    points, pairs = [((0, k), sign) for k in range(2) for sign in (1, -1)], [(0, 2), (2, 4), (4, 6), (6, 8)]
    batches = [{name: values[slice(*rows)] for name, values in batch.items()} for rows in pairs]
    found = replica.probers.checked.losses(points, batches, 0.3)
    for loss, (at, sign), own in zip(found, points, batches, strict=True):
        with torch.no_grad():
            written = write(really_perturbed(model, replica, *at, sign * 0.3), own)
        assert loss.loss == pytest.approx(-sum(length(written, own)) / 2, abs=1e-9)
    assert len({loss.loss for loss in found}) > 1
    assert replica.evaluate(batch).summary().score_sum > 0


@pytest.mark.parametrize(
    ("name", "kind", "words"),
    [
        ("nowhere.at_all:f", ConfigError, ["cannot be imported", "nowhere"]),
        ("tests.support.scores:nothing", ConfigError, ["cannot be imported", "nothing", "Correct the name"]),
        ("tests.support.scores:not_a_function", ConfigError, ["is int, not a function"]),
        ("sys:intern", ConfigError, ["no source"]),
        ("tests.support.scores:one_number", ConfigError, ["shape ()", "3 examples"]),
        ("tests.support.scores:no_number", NumericsError, ["returns nan"]),
        ("tests.support.scores:fails", RunError, ["fails: KeyError", "gold"]),
    ],
)
def test_functions_that_do_not_fit_are_refused_before_the_first_step(
    name: str, kind: type[ZorayError], words: list[str]
) -> None:
    model = make("bert")
    with pytest.raises(kind) as caught:
        Replica(model, objective=Objective(score_of(name))).run_self_check(batch_for(model))
    assert caught.value.where == "objective"
    for word in words:
        assert word in str(caught.value)


def test_a_function_with_another_source_is_another_objective(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where the function is defined in another module than the one that is named."""
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "front.py").write_text("from behind import score\n")
    found = set()
    for body in ("return [1.0] * len(outputs)", "return [2.0] * len(outputs)"):
        (tmp_path / "behind.py").write_text(f"def score(outputs, batch):\n    {body}\n")
        for module in ("front", "behind"):
            sys.modules.pop(module, None)
        found |= {score_of("front:score").identity, score_of("behind:score").identity}
    assert len(found) == 4
