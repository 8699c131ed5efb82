"""Runs on a real Ray: what they compute does not depend on the replicas, and errors are the user's, not Ray's."""

from __future__ import annotations

import asyncio
import copy
import json
import re
import shutil
import socket
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from actors.cluster.processes import ReplicaProcesses
from actors.coordinator.coordinator import Coordinator
from actors.coordinator.supervision.in_process import run_here
from actors.fleet.dispatch import Dispatch
from actors.transport.link import Stage
from tests.support.ray_runs import Inputs, Launch, after
from tests.support.tiny_models import SENTENCES, make_model, make_tokenizer
from zoray.errors import (
    ConfigError,
    DataError,
    LedgerError,
    ModelError,
    ResourceError,
    StoppedAtStart,
    ZorayError,
)
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.step.plan import pass_batches
from zoray.step.records import Kind

pytestmark = pytest.mark.slow

METHODS: dict[str, dict[str, Any]] = {
    "curvature": {},
    "passes of 3 directions": {"directions": 16, "directions_per_pass": 3},
    "mezo": {"method": "mezo", "learning_rate": 1e-3, "weight_decay": 0.1, "dtype": "bfloat16"},
    "fzoo": {"method": "fzoo", "learning_rate": 1e-2, "lr_scheduler_type": "constant", "directions_per_pass": 3},
}


def digests(folder: RunFolder) -> dict[int, str]:
    return {row["step"]: row["digest"] for row in folder.rows("digests")}


@pytest.mark.every(6)
@pytest.mark.parametrize("method", METHODS)
def test_the_number_of_replicas_does_not_change_the_ledger(method: str, inputs: Inputs, launch: Launch) -> None:
    one, three = (launch(inputs.config(replicas=n, eval_steps=3, **METHODS[method])) for n in (1, 3))
    assert one.finish.reason == three.finish.reason == "done"
    assert one.ledger == three.ledger
    assert digests(one.folder)[6] == digests(three.folder)[6] == f"{three.finish.digest:016x}"
    evaluations = [[row["loss"] for row in run.folder.rows("evaluations")] for run in (one, three)]
    assert evaluations[0] == evaluations[1] and len(evaluations[0]) == 3


def test_a_core_takes_nothing_from_a_deleted_run_of_the_same_name(
    inputs: Inputs, launch: Launch, tmp_path: Path
) -> None:
    def ledger_of(name: str, *words: str) -> bytes:
        task = {"kind": "classification", "prompt": "{text}", "label_words": dict(enumerate(words))}
        keys = {"trainable": "core", "method": None, "run_name": name, "snapshot_dir": str(tmp_path), "max_steps": 2}
        run = launch(inputs.config(task={**inputs.base["task"], **task}, **keys))
        ledger = run.ledger
        shutil.rmtree(run.folder.path)
        return ledger

    ledger_of("again", "good", "dull")
    assert ledger_of("again", "film", "heart") == ledger_of("new", "film", "heart")


def test_a_loop_without_ray_makes_the_same_commits(inputs: Inputs, launch: Launch) -> None:
    """It needs nothing but what `import zoray` offers."""
    from transformers import AutoModelForCausalLM

    import zoray
    from zoray.model.weights.source import load_tokenizer
    from zoray.step.loading.task import load_task

    config = inputs.config(
        method="mezo", learning_rate=1e-4, lr_scheduler_type="constant", max_steps=4, directions=16, replicas=2
    )
    task = load_task(config, load_tokenizer(config))
    model = AutoModelForCausalLM.from_pretrained(config.model)
    replicas = [zoray.Replica(copy.deepcopy(model), run_seed=0) for _ in range(2)]

    def batch(step: int, direction: int) -> Any:
        part, place = divmod(direction, config.directions_per_pass)
        return pass_batches(config.plan, task, config.seed, step, part)[place]

    plain = None
    for step in range(4):
        probes = [replicas[k % 2].probe(step, k, batch(step, k), epsilon=1e-3) for k in range(16)]
        plain = zoray.commit(step, probes, learning_rate=1e-4, after=plain)
        for replica in replicas:
            replica.apply(plain)
    with Ledger.open(launch(config).folder.ledger) as ledger:
        *_, last = ledger.commits()
    assert (plain.step, plain.eta) == (3, pytest.approx(last.eta, rel=0.02))
    # Replicas round slopes to one byte before they send them.
    assert plain.coefficients == pytest.approx(last.coefficients, abs=2)


def test_only_scalars_cross_the_network(inputs: Inputs, launch: Launch, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pass takes 30 bytes and one per direction. Each commit travels to each replica once: a byte per direction."""
    steps = 4
    directions = 32
    passes = 4
    replicas = 2
    assigned: Counter[Kind] = Counter()  # timing decides how many items an idle replica repeats
    assign = Dispatch.assign

    def counted(dispatch: Dispatch, name: str, items: Any, *others: Any) -> None:
        assigned.update(item.kind for item in items)
        assign(dispatch, name, items, *others)

    monkeypatch.setattr(Dispatch, "assign", counted)
    keys = {"directions": directions, "directions_per_pass": 8, "check_share": 0, "eval_steps": steps}
    run = launch(inputs.config(replicas=replicas, max_steps=steps, **keys))
    sizes = [len(commit.encode()) for commit in Ledger.open(run.folder.ledger).commits()]
    assert max(sizes) <= directions + 160
    row = list(run.folder.rows("steps"))[-1]
    one_pass = 30 + directions // passes
    items = one_pass * assigned[Kind.PASS] + 30 * assigned[Kind.DIGEST] + (9 + 41) * assigned[Kind.EVAL]
    assert steps * passes * one_pass <= row["sent"] + row["received"] <= items + replicas * sum(sizes)
    assert assigned[Kind.PASS] <= replicas * steps * passes


def test_progress_says_what_a_run_is_doing(inputs: Inputs, pool: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    config = inputs.config(replicas=1)
    coordinator = Coordinator(config, str(RunFolder.create(config, "test").path), pool=pool)
    reach = ReplicaProcesses.reach
    seen: list[str] = []

    async def noted(self: Any, stage: Stage, call: Any, **keys: Any) -> Any:
        self.stage = stage
        seen.append(coordinator.progress().activity)
        return await reach(self, stage, call, **keys)

    async def follow() -> None:
        monkeypatch.setattr(ReplicaProcesses, "reach", noted)
        await coordinator.prepare()
        # Called after every event of the training loop.
        monkeypatch.setattr(coordinator.exporter, "update", lambda *_: seen.append(coordinator.progress().activity))
        await coordinator.run()

    asyncio.run(follow())
    stages = list(dict.fromkeys(seen))[:4]  # one may take several calls
    assert stages == [stage.value for stage in Stage if stage not in (Stage.TRAINABLE, Stage.VLLM, Stage.REPLAYING)]
    assert any(text.startswith("evaluating") for text in seen) and "training" in seen
    assert "self-check passed" in coordinator.folder.log.read_text()


def test_a_run_can_be_stopped_while_it_starts(inputs: Inputs, pool: Any) -> None:
    config = inputs.config(replicas=1)

    async def follow() -> None:
        coordinator = Coordinator(config, str(RunFolder.create(config, "test").path), pool=pool)
        preparing = asyncio.create_task(coordinator.prepare())
        while coordinator.fleet.joining.activity != Stage.LOADING.value:
            await asyncio.sleep(0)
        coordinator.stop()
        with pytest.raises(StoppedAtStart):
            await preparing

    asyncio.run(follow())


def test_a_process_goes_back_to_the_base_weights_for_the_next_run(inputs: Inputs, pool: Any) -> None:
    config = inputs.config(replicas=1)
    folders = [RunFolder.create(config, "test") for _ in range(2)]
    first, second = (run_here(config, folder, pool) for folder in folders)
    assert first.state == second.state == "done"
    assert first.replicas[0].pids == second.replicas[0].pids != ()
    ledgers = [(folder.ledger / "commits.bin").read_bytes() for folder in folders]
    assert ledgers[0] == ledgers[1]


def test_metrics_are_served_during_a_run(inputs: Inputs, launch: Launch) -> None:
    pages: list[str] = []

    async def scrape(coordinator: Any) -> None:
        port = re.findall(r":(\d+)/", coordinator.progress().metrics_url)[-1]
        # The coordinator replies in this event loop.
        response = await asyncio.to_thread(urllib.request.urlopen, f"http://127.0.0.1:{port}/metrics", timeout=10)
        pages.append((await asyncio.to_thread(response.read)).decode())

    run = launch(inputs.config(replicas=1), at=after({4: scrape}))
    name = run.folder.name
    assert f'zoray_committed_steps{{run="{name}"}} 4.0' in pages[0]
    assert f'zoray_eval_loss{{run="{name}"}}' in pages[0] and f'flow="sent",run="{name}"' in pages[0]


def test_a_model_with_nan_is_refused_with_advice(inputs: Inputs, launch: Launch, tmp_path: Path) -> None:
    import torch
    from transformers import AutoModelForCausalLM

    folder = tmp_path / "nan"
    shutil.copytree(inputs.base["model"], folder)
    model = AutoModelForCausalLM.from_pretrained(folder)
    torch.nn.init.constant_(model.get_input_embeddings().weight, float("nan"))
    model.save_pretrained(folder)
    with pytest.raises(ModelError, match="nan") as caught:
        launch(inputs.config(model=str(folder)))
    assert "wte.weight" in caught.value.what and caught.value.advice


BAD: list[tuple[dict[str, Any], type[ZorayError], str]] = [
    ({"task": {"text_column": "words"}}, DataError, "words"),
    ({"task": {"max_length": 100}}, ConfigError, "100"),
    ({"trainable": "no_such_layer"}, ConfigError, "no_such_layer"),
    ({"model": "/no/such/model"}, ModelError, "/no/such/model"),
    ({"task": {"train": "/no/such/data.jsonl"}}, DataError, "/no/such/data.jsonl"),
    ({"gpus_per_replica": 1.0}, ResourceError, "GPU"),
]


@pytest.mark.parametrize(("keys", "kind", "text"), BAD)
def test_bad_input_is_the_users_error_and_not_rays(
    keys: dict[str, Any], kind: type[ZorayError], text: str, inputs: Inputs, launch: Launch
) -> None:
    task = {**inputs.base["task"], **keys.get("task", {})}
    with pytest.raises(kind, match=text) as caught:
        launch(inputs.config(**{"replicas": 2, **keys, "task": task}))
    assert type(caught.value) is kind
    assert "Traceback" not in str(caught.value)


FAULTY = """
from transformers import GPT2LMHeadModel

class Faulty(GPT2LMHeadModel):
    def forward(self, input_ids=None, **inputs):
        if (input_ids == {token}).any():
            raise KeyError("rotary")
        return super().forward(input_ids=input_ids, **inputs)
"""


@pytest.mark.parametrize("at_start", [True, False])
def test_a_model_that_always_fails_ends_the_run_with_its_reason(
    at_start: bool, inputs: Inputs, launch: Launch, tmp_path: Path
) -> None:
    """One row of the data makes the model's own code raise a KeyError, on every machine and every time."""
    folder = make_model("gpt2", tmp_path)
    token = make_tokenizer("gpt2").convert_tokens_to_ids("ledger" if not at_start else "film")
    (folder / "faulty.py").write_text(FAULTY.format(token=token))
    settings = json.loads((folder / "config.json").read_text())
    settings["auto_map"] = {"AutoModelForCausalLM": "faulty.Faulty"}
    (folder / "config.json").write_text(json.dumps(settings))
    rows = [SENTENCES[4]] * 29 + [SENTENCES[6]]
    (tmp_path / "train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in rows))
    task = {"kind": "causal_lm", "train": str(tmp_path / "train.jsonl"), "max_length": 16}
    config = inputs.config(model=str(folder), trust_remote_code=True, task=task, max_steps=50)
    if at_start:
        with pytest.raises(ModelError, match="KeyError: 'rotary'"):
            launch(config)
        return
    run = launch(config)
    assert run.finish.reason == "failed" and "KeyError: 'rotary'" in run.finish.text


def test_a_ledger_of_another_model_or_configuration_is_refused(inputs: Inputs, launch: Launch, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    folder = tmp_path / "changing"
    shutil.copytree(inputs.base["model"], folder)
    first = launch(inputs.config(model=str(folder), replicas=1), at=after({1: lambda run: run.stop()}))
    before = first.ledger
    model = AutoModelForCausalLM.from_pretrained(folder)
    model.get_input_embeddings().weight.data[0, 0] += 0.5
    model.save_pretrained(folder)
    with pytest.raises(LedgerError, match="base model"):
        launch(inputs.config(model=str(folder), replicas=1), first.folder)
    with pytest.raises(LedgerError, match="epsilon"):
        launch(inputs.config(model=str(folder), replicas=1, epsilon=1e-2), first.folder)
    assert first.ledger == before and first.folder.read_state()["state"] == "stopped"


def test_a_taken_port_is_refused(inputs: Inputs, launch: Launch) -> None:
    with socket.socket() as taken:
        taken.bind(("", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(ResourceError, match=str(port)):
            launch(inputs.config(metrics_port=port, replicas=1))
