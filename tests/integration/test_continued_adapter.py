"""DPO from a saved adapter, on Ray."""

import math
import shutil
import subprocess

import pytest

from tests.support.adapters import save_adapter
from tests.support.commands import ZORAY
from tests.support.preferences import configure_pairs
from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray.errors import LedgerError
from zoray.run.folder import RunFolder

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize("quantization", [None, pytest.param({"bits": 4}, marks=pytest.mark.release)])
def test_each_store_trains_alike_and_a_resume_needs_the_same_adapter(quantization, launch, tmp_path):
    base = make_model("llama", tmp_path, hidden_size=64, intermediate_size=64, head_dim=16)
    form = {"trainable_token_indices": [9, 5], "modules_to_save": ["input_layernorm"]}
    adapter = save_adapter(base, tmp_path / "sft", **form)
    keys = {"model": adapter, "optimizer": "adamw", "quantization": quantization, "per_pass_batch_size": 1}
    keys |= {"replicas": 1, "output_dir": str(tmp_path / "runs"), "lr_scheduler_type": "constant"}
    resident = launch(configure_pairs(tmp_path, **keys))
    first, *_, last = (float(row["loss"]) for row in resident.folder.rows("steps"))
    assert first == pytest.approx(math.log(2), abs=1e-5) and last < first
    for memory in ({"kind": "streamed"}, {"kind": "zero3", "shards": 2}):
        assert launch(configure_pairs(tmp_path, memory=memory, **keys)).finish.digest == resident.finish.digest
    save_adapter(base, tmp_path / "sft", lora_alpha=6, **form)
    with pytest.raises(LedgerError, match="from_adapter"):
        launch(resident.folder.config(["max_steps=4"]), resident.folder)


@pytest.mark.release
@pytest.mark.parametrize("memory", ["{}", pytest.param("{kind: zero3, shards: 2}", marks=pytest.mark.release)])
def test_a_run_resumes_without_its_source_adapter(memory, shared_ray, tmp_path):
    adapter = save_adapter(make_model("llama", tmp_path), tmp_path / "sft")
    path = write_config(tmp_path, base=adapter, max_steps=1, replicas=1, threads_per_replica=1, metrics_port=0)
    subprocess.run([*ZORAY, "train", path, "compact=true"], check=True)
    shutil.rmtree(adapter)
    folder = RunFolder(tmp_path / "runs" / "tiny")
    subprocess.run([*ZORAY, "resume", folder.address, "max_steps=2", f"memory={memory}"], check=True)
    assert folder.last("digests")["step"] == 2 and folder.store.has("ledger/floor/headers.bin")
