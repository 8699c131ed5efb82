"""On a GPU (`make gpu`): the CPU's bits after an update, and the same numbers in every memory."""

from __future__ import annotations

import copy
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.directions import commit_of
from tests.support.local_run import LocalRun
from tests.support.memory import batch_of
from tests.support.replays import (
    ADAMW,
    ALL_KERNELS,
    RUNS,
    SAMPLING,
    about_graphs,
    has_the_eager_bits,
    in_both_ways,
    serve_both_ways,
    write,
)
from tests.support.sharded import run_checks
from tests.support.tiny_models import TinyModel
from zoray.model.replica import Replica
from zoray.run_file.load import load
from zoray.shards.disk import loading_to_disk
from zoray.shards.streamed import Streamed
from zoray.spsa.update.apply import has_kernel

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU on this machine"),
]


def model(dtype: torch.dtype, layers: int = 2, width: int = 64) -> Any:
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = {"n_layer": layers, "n_embd": width, "n_head": 2, "n_positions": 64, "vocab_size": 301}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)).to(dtype).eval()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("terms", [1, 5, 64, 4096])
def test_update_gives_the_cpus_bits(dtype: torch.dtype, terms: int) -> None:
    on_cpu = model(dtype)
    cpu, gpu = Replica(on_cpu), Replica(copy.deepcopy(on_cpu).cuda())
    commits = [commit_of(step, [(37 * k + step) % 255 - 127 for k in range(terms)], eta=2.0**-17) for step in range(5)]
    cpu.apply(commits)
    gpu.apply(commits)
    assert cpu.digest() == gpu.digest()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_one_kernel_makes_the_update(dtype: torch.dtype) -> None:
    assert has_kernel(torch.device("cuda", 0), dtype)


def test_probe_agrees_with_the_cpus() -> None:
    on_cpu, batch = model(torch.float32), batch_of(1, length=32)
    cpu, gpu = Replica(on_cpu), Replica(copy.deepcopy(on_cpu).cuda())
    gpu.run_self_check({name: values.cuda() for name, values in batch.items()})
    for direction in range(4):
        mine = cpu.probe(0, direction, batch, 1e-2)
        theirs = gpu.probe(0, direction, {name: values.cuda() for name, values in batch.items()}, 1e-2)
        assert theirs.loss == pytest.approx(mine.loss, rel=1e-4)
        assert theirs.slope == pytest.approx(mine.slope, rel=0.02, abs=1e-3)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("on_disk", [False, True])
def test_streamed_replica_computes_the_same_with_two_layers_on_the_gpu(
    dtype: torch.dtype, on_disk: bool, tmp_path: Path
) -> None:
    """Layers are large enough to be still on their way when they are needed."""
    resident = Replica(model(dtype, 12, 1024).cuda(), 7)
    batch = {name: values.cuda() for name, values in batch_of(0, length=64).items()}
    if on_disk:
        with loading_to_disk(str(tmp_path)):
            streamed_model = model(dtype, 12, 1024)
    else:
        streamed_model = model(dtype, 12, 1024)
    layer = sum(parameter.nbytes for parameter in streamed_model.transformer.h[0].parameters())
    streamed = Replica(streamed_model, 7, memory=partial(Streamed, device="cuda"))
    peaks = dict[Replica, int]()
    for step in range(5):
        found = []
        for replica in (resident, streamed):
            before = torch.cuda.memory_allocated()
            torch.cuda.reset_peak_memory_stats()
            found.append([replica.probe(step, k, batch, 1e-3) for k in range(3)])
            peaks[replica] = max(peaks.get(replica, 0), torch.cuda.max_memory_allocated() - before)
            replica.apply(commit_of(step, [5, -127, 3], eta=2.0**-12))
        assert found[0] == found[1]
        assert step % 2 or streamed.digest() == resident.digest()
    assert peaks[streamed] < peaks[resident] + 3 * layer
    assert streamed.base_digest() == resident.base_digest()


def test_sharded_replica_computes_the_same_as_a_resident_one(tiny_model: TinyModel, tmp_path: Path) -> None:
    """NCCL needs a GPU for each process, so there is one process."""
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed (the extra zero3)")
    run_checks(tiny_model, tmp_path, 1, "cuda")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_backward_pass_over_several_blocks_of_keys_repeats_its_bits(dtype: torch.dtype) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
    replica = Replica(LlamaForCausalLM(LlamaConfig(vocab_size=301, **sizes)).to("cuda", dtype))
    tokens = torch.randint(301, (4, 512), device="cuda")
    batch = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}
    ranks = [(min(8, spec.rows), min(8, spec.cols)) for spec in replica.layout.specs]
    first, *others = (replica.backward_runner(batch).backward(0, batch, ranks)[1].sketches for _ in range(8))
    assert first.any() and all(torch.equal(first, other) for other in others)


@pytest.mark.parametrize("name", [*RUNS, "4 bits"])
def test_a_replayed_run_writes_the_eager_ledger(name: str, tmp_path: Path) -> None:
    keys = RUNS.get(name) or ADAMW | {"quantization": {"bits": 4}, "gpus_per_replica": 1}
    path = write(tmp_path / "run", keys | {"max_steps": 16})
    result = in_both_ways(load(path), Counter())
    replayed = result["replayed"]
    assert not about_graphs(result) and replayed["replays"] > 16 and has_the_eager_bits(result)
    assert not [warning for warning in replayed["warnings"] if "kernels" in warning]
    if name in RUNS:
        on_cpu = [commit.loss for commit in LocalRun(load(path)).steps()]
        assert [loss for _, loss in replayed["ledger"]][:3] == pytest.approx(on_cpu[:3], rel=0.02)


@pytest.mark.parametrize("name", SAMPLING)
def test_replayed_tokens_change_no_sample(name: str, tmp_path: Path) -> None:
    result = in_both_ways(load(write(tmp_path / "run", SAMPLING[name] | {"max_steps": 6})), Counter())
    assert has_the_eager_bits(result) and not result["replayed"]["warnings"]
    assert any(token["is replayed"] for token in result["replayed"]["tokens"])


def test_rows_that_join_get_the_same_completions_from_replays(tmp_path: Path) -> None:
    result = serve_both_ways(load(write(tmp_path / "run", ADAMW)), Counter())
    assert result["replayed"]["completions"] == result["eager"]["completions"]
    assert any(token["is replayed"] for token in result["replayed"]["tokens"])


@pytest.mark.parametrize("fault", ["moved-buffer", "waiting-model", "full-memory"])
def test_a_fault_of_its_graphs_does_not_change_a_run(fault: str, tmp_path: Path) -> None:
    result = in_both_ways(load(write(tmp_path / "run", ADAMW | {"run_name": fault}, longest=3)), Counter())
    assert has_the_eager_bits(result) and len(about_graphs(result)) == (fault != "moved-buffer")
    assert result["replayed"]["kernels"] == ALL_KERNELS
