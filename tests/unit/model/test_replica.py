"""A replica's weights change by commits alone, and are those of its step or of none."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional

from tests.support.architectures import batch_for, make
from tests.support.directions import bits, commit_of
from zoray.errors import NumericsError
from zoray.model.forward.loss import RowLosses
from zoray.model.replica import Replica
from zoray.model.weights.digests import base_digest
from zoray.spsa.methods.probes import commit
from zoray.spsa.update.apply import CommitGroup


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2", "mixtral", "t5"])
def test_a_forward_that_raises_in_the_middle_leaves_no_trace(name: str) -> None:
    model = make(name)
    batch, replica = batch_for(model), Replica(model)
    wanted = replica.probe(0, 0, batch, 1e-3)
    before = {key: (id(p), p.data_ptr(), bits(p)) for key, p in model.named_parameters()}

    def fail(*_: object) -> None:
        raise MemoryError("in the middle of a forward")

    # Deep inside of modules whose forward or parameters are replaced at that moment.
    for inner in [module for module in model.modules() if not any(module.children())][4::9]:
        hook = inner.register_forward_hook(fail)
        with pytest.raises(MemoryError):
            replica.probe(0, 0, batch, 1e-3)
        hook.remove()
        assert not any("forward" in module.__dict__ for module in model.modules())
    for key, parameter in model.named_parameters():
        assert (id(parameter), parameter.data_ptr()) == before[key][:2] and torch.equal(bits(parameter), before[key][2])
    assert replica.probe(0, 0, batch, 1e-3) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_replay_in_one_call_gives_the_weights_of_the_run(dtype: torch.dtype) -> None:
    run, late = (Replica(make("llama", dtype), run_seed=0) for _ in range(2))
    other = Replica(make("llama", dtype), run_seed=1)
    batch, commits = batch_for(run.model), []
    for step in range(6):
        probes = [run.probe(step, k, batch, 1e-3) for k in range(3)]
        commits.append(commit(step, probes, learning_rate=1e-2, weight_decay=0.1))
        run.apply(commits[-1])
    start = late.digest()
    late.apply(commits)
    other.apply(commits)
    assert late.digest() == run.digest() != start
    assert other.digest() != run.digest(), "another run seed, 0 included, is another run"


def test_half_an_update_leaves_no_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some weights have changed and some have not: applied once more, the commit would change the first ones twice."""
    model = nn.Linear(8, 8)
    replica, whole = Replica(model), Replica(copy.deepcopy(model))
    base = {name: values.clone() for name, values in model.state_dict().items()}
    apply = CommitGroup.apply

    def fails(self: Any, *args: Any) -> None:
        apply(self, *args)
        raise torch.OutOfMemoryError("no more")

    with monkeypatch.context() as patch, pytest.raises(torch.OutOfMemoryError):
        patch.setattr(CommitGroup, "apply", fails)
        replica.apply(commit_of(0, [3, -7]))
    assert replica.incomplete_update and replica.step == 0
    batch = {"input_ids": torch.ones(2, 8), "labels": torch.ones(2, 8)}
    for use in (
        lambda: replica.apply(commit_of(0, [3, -7])),
        lambda: replica.probe(0, 0, batch, 1e-3),
        lambda: replica.evaluate(batch),
        replica.digest,
    ):
        with pytest.raises(NumericsError, match="failed halfway"):
            use()
    replica.load(lambda spec, start, stop: base[spec.name].view(-1)[start:stop], 0)
    for each in (replica, whole):
        each.apply(commit_of(0, [3, -7]))
    assert replica.digest() == whole.digest()


def test_commits_are_applied_once_and_in_order() -> None:
    replica = Replica(nn.Linear(6, 7))
    first, second = commit_of(0, [3, 4]), commit_of(1, [-5])
    replica.apply(first)
    once = replica.digest()
    replica.apply(first)
    assert replica.step == 1 and replica.digest() == once
    with pytest.raises(NumericsError, match=r"step 1 .* steps \[3\]"):
        replica.apply(commit_of(3, [1]))
    assert replica.digest() == once
    replica.apply([first, second])
    assert replica.step == 2 and replica.digest() != once


@pytest.mark.slow
def test_probes_do_not_depend_on_what_was_probed_before() -> None:
    replica, other = Replica(make("gpt2")), Replica(make("gpt2"))
    batch = batch_for(replica.model)
    wanted = replica.probe(2, 5, batch, 1e-3)
    for k in (9, 1, 5):
        other.probe(2, k, batch, 1e-3, curvature=True)
    assert other.probe(2, 5, batch, 1e-3) == wanted


def test_the_base_digest_sees_frozen_weights_and_buffers() -> None:
    model = nn.BatchNorm1d(4)
    model.weight.requires_grad_(False)
    first = base_digest(model)
    assert base_digest(model) == first
    model.num_batches_tracked += 1
    second = base_digest(model)
    with torch.no_grad():
        model.weight[2] = 1.0000001
    assert len({first, second, base_digest(model)}) == 3


def test_rows_of_unequal_width_do_not_change_a_loss_of_ones_own() -> None:
    """Only Zoray's own tensors can be padded: a zero may be a target like any other."""

    def loss(model: nn.Module, batch: Any) -> RowLosses:
        logits = model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"]).logits
        found = functional.cross_entropy(logits.transpose(1, 2), batch["targets"], reduction="none")
        return RowLosses(found.sum(1), torch.full((len(found),), found.shape[1]))

    model = make("llama")
    replica, batches = Replica(model, run_seed=3, loss=loss), [batch_for(model, 2, width) for width in (7, 12)]
    for batch in batches:
        batch["targets"] = batch.pop("labels").clamp(min=0)
    together = replica.run_pass(0, [0, 1], batches, 1e-2)
    assert [each.loss for each in together] == pytest.approx(
        [replica.probe(0, number, batch, 1e-2).loss for number, batch in enumerate(batches)], abs=1e-6
    )
