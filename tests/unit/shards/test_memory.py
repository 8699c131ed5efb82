"""A replica computes the same numbers, bit for bit, wherever its weights are."""

from __future__ import annotations

import itertools
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from tests.support.directions import commit_of
from tests.support.memory import batch_of, load
from tests.support.snapshots import save
from tests.support.tiny_models import TinyModel
from zoray.errors import ConfigError, ResourceError
from zoray.model.forward import linear
from zoray.model.replica import Replica
from zoray.run.snapshot import load_newest
from zoray.schema import RunConfig
from zoray.shards.disk import is_on_disk, loading_to_disk
from zoray.shards.streamed import Streamed
from zoray.step.loading.memory_plan import shortage_error
from zoray.system.devices import out_of_memory


def assert_same_run(resident: Replica, other: Replica, classes: bool = False) -> None:
    """The same losses, slopes, weights and digests over a few steps."""
    assert other.base_digest() == resident.base_digest()
    for step in range(3):
        batch = batch_of(step, classes=classes)
        for direction in range(2):
            args = (step, direction, batch, 1e-3)
            assert other.probe(*args, curvature=direction == 0) == resident.probe(*args, curvature=direction == 0)
        commit = commit_of(step, [3 + step, -127], eta=2.0**-9, decay=0.75 if step else 1.0)
        resident.apply(commit)
        other.apply(commit)
        assert step == 1 or other.digest() == resident.digest()
    assert other.evaluate(batch).summary() == resident.evaluate(batch).summary()
    assert (other.digest(), other.base_digest()) == (resident.digest(), resident.base_digest())


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "keys", "on_disk"),
    [
        ("gpt2", {"dtype": "bfloat16"}, True),
        ("llama", {"trainable": {"lora": {"r": 2, "target_modules": "all-linear"}}}, False),
        ("opt", {"trainable": "fc1|norm"}, True),
        ("mixtral", {}, False),
        ("bert", {"classes": True}, True),
    ],
)
def test_streamed_replica_computes_the_same(
    tiny_model: TinyModel, tmp_path: Path, kind: str, keys: dict[str, Any], on_disk: bool
) -> None:
    folder, disk = tiny_model(kind, tmp_path), tmp_path / "fast" / "disk"
    resident = Replica(load(folder, **keys), 7)
    with loading_to_disk(str(disk)) if on_disk else nullcontext():
        model = load(folder, **keys)
    assert all(is_on_disk(parameter) is on_disk for parameter in model.parameters() if not parameter.requires_grad)
    assert_same_run(resident, Replica(model, 7, memory=Streamed), classes="classes" in keys)
    assert not on_disk or list(disk.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("trainable", ["full", {"lora": {"r": 2, "target_modules": ["down_proj"]}}])
def test_large_layers_take_the_fast_product_wherever_they_are(tiny_model, tmp_path, monkeypatch, trainable):
    folder = tiny_model("llama", tmp_path, hidden_size=128, intermediate_size=512)
    resident = Replica(load(folder, trainable=trainable), 7)
    assert_same_run(resident, Replica(load(folder, trainable=trainable), 7, memory=Streamed))
    shapes = []
    monkeypatch.setattr(linear, "_prefers_onednn", lambda rows, weight: shapes.append(tuple(weight.shape)))
    resident.probe(3, 0, batch_of(0), 1e-3)
    blocks = len(resident.model.get_decoder().layers)
    assert (shapes.count((512, 128)), shapes.count((128, 512))) == (2 * blocks, blocks)


def test_only_layers_in_use_are_on_the_device(tiny_model: TinyModel, tmp_path: Path) -> None:
    model: Any = load(tiny_model("llama", tmp_path, num_hidden_layers=4))
    replica = Replica(model, 7, memory=Streamed)
    present = list[int]()

    def count(*_: object) -> None:
        values = [parameter for layer in model.model.layers for parameter in layer.parameters()]
        present.append(sum(parameter.untyped_storage().nbytes() >= parameter.nbytes for parameter in values))

    for layer in model.model.layers:
        layer.mlp.register_forward_hook(count)
    replica.probe(0, 0, batch_of(0), 1e-3)
    assert set(present) == {len(list(model.model.layers[0].parameters()))}
    assert model.model.layers[0].mlp.up_proj.weight.isnan().all()


def test_next_layer_is_copied_while_one_computes(tiny_model: TinyModel, tmp_path: Path) -> None:
    replica = Replica(load(tiny_model("llama", tmp_path, num_hidden_layers=4)), 7, memory=Streamed)
    replica.evaluate(batch_of(0))
    memory: Any = replica.memory
    start, waited = memory._start_copying, list[bool]()
    memory._start_copying = lambda layer, to: (waited.append(memory._previous is layer), start(layer, to))[1]
    replica.apply(commit_of(0, [1]))
    replica.evaluate(batch_of(1))
    assert len(waited) == 5 and memory._prefetched is not None, "one copy to begin with, then one ahead in each layer"


def test_update_that_fails_on_its_way_can_be_repeated(tiny_model: TinyModel, tmp_path: Path) -> None:
    folder = tiny_model("gpt2", tmp_path)
    resident, streamed = Replica(load(folder), 7), Replica(load(folder), 7, memory=Streamed)
    commit = commit_of(0, [5, -6])
    resident.apply(commit)
    streamed.apply(commit)
    memory: Any = streamed.memory
    update, calls = memory._layers[1].pending, list[None]()

    class OutOfMemory:
        def apply(self, shards: Any) -> None:
            calls.append(None)
            update.apply(itertools.islice(shards, 4) if len(calls) == 1 else shards)
            if len(calls) == 1:
                raise MemoryError

    memory._layers[1].pending = OutOfMemory()
    with pytest.raises(MemoryError):
        streamed.evaluate(batch_of(0))
    assert streamed.digest() == resident.digest()


def test_disk_that_is_full_or_missing_is_an_error_at_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot be kept there"), loading_to_disk(str(tmp_path / "file")):
        pass

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.posix_fallocate", full)
    with pytest.raises(ResourceError, match="No space left"), loading_to_disk(str(tmp_path)):
        nn.Linear(3, 3)


def test_snapshots_fit_any_memory(tiny_model: TinyModel, tmp_path: Path) -> None:
    folder = tiny_model("gpt2", tmp_path)
    streamed, resident = Replica(load(folder), 7, memory=Streamed), Replica(load(folder), 7)
    streamed.apply(commit_of(0, [5, -6]))
    digest = save(str(tmp_path / "s"), streamed)
    assert load_newest(str(tmp_path / "s"), resident, {1: (f"{digest:016x}", bytes(32))}) is not None
    assert resident.digest() == digest != Replica(load(folder), 7).digest()


def test_shortage_of_memory_is_told_with_numbers_and_advice() -> None:
    task = {"kind": "causal_lm", "train": "t", "max_length": 16}
    config = RunConfig.model_validate({"model": "m", "max_steps": 1, "task": task, "find_rate": True})
    with pytest.raises(RuntimeError) as caught:
        torch.empty(2**52)
    assert out_of_memory(caught.value) and out_of_memory(MemoryError())
    assert not out_of_memory(RuntimeError("shape mismatch"))
    error = shortage_error(caught.value, config, "replica r0")
    assert f"{2**54 / 2**30:.2f} GiB more were asked for" in error.what and "replica r0" in error.what
    assert "directions_per_pass" in str(error.advice) and "zoray plan" in str(error.advice)
