"""A replica's parts get records of their own keys. A whole configuration serves as any of them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from torch import nn

from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from zoray.model.weights.checkpoint import load_checkpoint
from zoray.run_file.load import load
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.schema.trainables import TRAINABLES, TrainableRules
from zoray.step.batches import Batches
from zoray.step.loading.check import Reference
from zoray.step.loading.load import load_placed, make_replica
from zoray.step.trainables import TRAINABLE_CLASSES
from zoray.step.trainables.base import Trainable


@pytest.mark.slow
def test_a_whole_configuration_gives_what_a_record_does(tmp_path: Path) -> None:
    config = load(write_config(tmp_path))
    task = LocalRun(config).task
    of_record = load_checkpoint(config.model_keys).model
    torch.testing.assert_close(load_checkpoint(config).model.state_dict(), of_record.state_dict(), rtol=0, atol=0)
    for keys in (config, LoadCheckKeys.of(config)):
        reference = Reference(keys, task.tokenizer, "cpu")
        model, memory = load_placed(config, reference=reference)
        replica = make_replica(config, model, b"", task.objective, memory)
        replica.run_self_check(Batches(config, task).first())
        reference.check(replica)


class NamedByTheRun(Trainable):
    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(self.config.run_name in name)
        return model


def test_a_trainable_of_the_user_reads_any_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TRAINABLES, "named", TrainableRules())
    monkeypatch.setitem(TRAINABLE_CLASSES, "named", NamedByTheRun)
    run = LocalRun(load(write_config(tmp_path, trainable="named", run_name="attn", max_steps=1)))
    before = run.replica.digest()
    list(run.steps())
    trained = [name for name, parameter in run.model.named_parameters() if parameter.requires_grad]
    assert trained and all("attn" in name for name in trained)
    assert run.replica.digest() != before
