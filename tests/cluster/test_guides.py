"""The guides to a Ray cluster, to chats and to spot machines as a reader types them, with the tiny model."""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from peft import AutoPeftModelForCausalLM
from safetensors.numpy import load_file
from transformers import AutoModelForCausalLM

from tests.cluster.apart import Apart, machines_apart
from tests.support.chat_templates import ROLE_AND_COLON
from tests.support.families import logits
from tests.support.manual import DOCS, guide_commands, lines_not_printed, tutorial_files
from tests.support.ray_nodes import until
from zoray.run.folder import RunFolder

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1800)]

REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SETUP = ("python3.14 -m venv", "pip install", "export ", "ray get-auth-token")
"""What the cluster's environment has already."""

PARTIAL_CREDIT = """
from difflib import SequenceMatcher

all_or_nothing = right_team


def right_team(answers, answer):
    likeness = [SequenceMatcher(None, *pair).ratio() for pair in zip(answers, answer)]
    return [sum(pair) for pair in zip(all_or_nothing(answers, answer), likeness)]
"""
"""The end of the guide's scores.py. The tiny model seldom names a team, so its rewards would all be 0."""


class Reader:
    """Types the commands of a guide, in their order, and compares what they print with what the guide shows."""

    def __init__(self, cluster: Apart, guide: str) -> None:
        self.cluster = cluster
        self.jobs: list[subprocess.Popen[bytes]] = []
        self.replacements = {"zoray delete": "echo y | zoray delete"}
        self._commands = iter(guide_commands(DOCS / guide))
        for name, text in tutorial_files(DOCS / guide).items():
            (cluster.laptop / name).write_text(text)

    def type_through(self, last: str) -> str:
        """Run the next commands, up to the first that begins with `last`, and return what that one prints."""
        for command, shown in self._commands:
            printed = self._run(command)
            assert lines_not_printed(general(shown), general(printed)) == [], command
            if command.startswith(last):
                return printed
        pytest.fail(f"the guide has no further `{last}`")

    def wait_for(self, run: str, pattern: str) -> None:
        """Wait until a run's log has a pattern."""
        log = self.cluster.runs / run / "log.txt"
        until(lambda: log.exists() and re.search(pattern, log.read_text(), re.DOTALL), pattern)

    def _run(self, command: str) -> str:
        if command.startswith("ray start"):
            (cpus,) = re.findall(r"--num-cpus (\d+)", command)
            if "--head" in command:
                self.jobs.append(self.cluster.start_head(jobs=True, **{"num-cpus": cpus}))
            else:
                machines = ("one", "two") if len(self.jobs) == 1 else ("two",)
                self.jobs += [self.cluster.add_worker(machine, cpus) for machine in machines]
        elif command.startswith("kill"):
            node = self.jobs[int(command.partition("%")[2]) - 1]
            with self.cluster.frozen(node):  # as in the cloud, where a machine's end closes no connection
                self.wait_for("spot", "is silent")
                self.cluster.kill(node)
        elif not command.startswith(SETUP):
            for old, new in (self.replacements | {"HEAD:8265": self.cluster.http}).items():
                command = command.replace(old, new)
            return self.cluster.shell(command)
        return ""


def general(text: str) -> str:
    """Take out what depends on the machine and the model."""
    text = re.sub(r"\b[0-9a-f]{16}\b|\d\.\de-\d+|127\.0\.0\.1:\d+|HEAD:8265", "0", text)
    text = text.replace(f", {REAL_MODEL}", "").replace(f"./{REAL_MODEL}", REAL_MODEL)  # here an uploaded folder
    text = re.sub(r"step is the last one, \d+", "step is 0, with held-out reward 0", text)  # any step may be the best
    text = re.sub(rf"\b{re.escape(socket.gethostname())}\b", "w0", text)
    return re.sub(r"\b[KMG]iB\b", "B", text)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Apart]:
    """Machines whose run is held, so that it lasts until the reader acts."""
    with machines_apart(tmp_path) as cluster:
        shutil.copytree(cluster.model, cluster.laptop / REAL_MODEL)
        cluster.hold(2)
        yield cluster


def test_a_run_is_submitted_scaled_fetched_and_deleted(cluster: Apart) -> None:
    reader = Reader(cluster, "cluster.md")
    reader.type_through("zoray submit")
    cluster.pass_step("first", 1)
    status = f"zoray status first --address {cluster.http}"
    until(lambda: "of weights" in cluster.shell(status), "the shards' periodic report of their traffic")
    reader.type_through("zoray scale")
    reader.wait_for("first", "replica r1 joins.*2 of 4 replicas active")
    cluster.release()
    reader.type_through("zoray delete")
    adapter = load_file(cluster.laptop / "adapter" / "adapter_model.safetensors")
    assert any(weight.any() for name, weight in adapter.items() if "lora_B" in name)
    assert not (cluster.runs / "first").exists()


def test_a_chat_run_is_scored_and_a_reward_run_begins_from_it_and_outlives_it(
    cluster: Apart, monkeypatch: pytest.MonkeyPatch
) -> None:
    laptop = cluster.laptop
    (laptop / REAL_MODEL / "chat_template.jinja").write_text(ROLE_AND_COLON)
    reader = Reader(cluster, "chats.md")
    with (laptop / "scores.py").open("a") as file:
        file.write(PARTIAL_CREDIT)
    # The answers get as many tokens as those of the first run, and a resume may add steps.
    reader.replacements["run_name=reward"] = "run_name=reward task.max_new_tokens=64 lr_scheduler_type=constant"
    reader.type_through("zoray submit")
    cluster.pass_step("sft", 1)
    reader.type_through("zoray scale")
    reader.wait_for("sft", "replica r1 joins")
    cluster.release()
    uploads = [line for line in reader.type_through("zoray submit").splitlines() if line.startswith("uploading")]
    assert uploads and not any("SmolLM2" in line for line in uploads)
    reader.type_through("zoray logs")
    before, *scores = (row["metrics/right_team"] for row in RunFolder(cluster.runs / "sft").rows("evaluations"))
    rewards = {row["step"]: -row["loss"] for row in RunFolder(cluster.runs / "reward").rows("evaluations")}
    assert before < max(scores) == pytest.approx(rewards[0])

    cluster.shell("zoray delete sft --yes")
    exported = reader.type_through("zoray export")
    (step,) = re.findall(r"adapter of step (\d+)", exported)
    assert rewards[int(step)] == max(rewards.values())
    predicted = [json.loads(line) for line in (laptop / "replies.jsonl").read_text().splitlines()]
    assert predicted and all(row["completion"] for row in predicted)

    cluster.shell("zoray resume reward max_steps=5 memory={} --follow")
    cluster.shell("zoray export reward --adapter --step 5 --to resumed && zoray export reward --step 5 --to merged")
    monkeypatch.chdir(laptop)
    adapted = AutoPeftModelForCausalLM.from_pretrained("resumed", dtype="float32")
    merged = AutoModelForCausalLM.from_pretrained("merged", dtype="float32")
    torch.testing.assert_close(logits(adapted), logits(merged), atol=1e-4, rtol=0)
    assert "of the run `sft`" in (laptop / "resumed/README.md").read_text()


def test_a_run_that_loses_a_machine_ends_as_an_undisturbed_one(cluster: Apart) -> None:
    reader = Reader(cluster, "spot.md")
    reader.replacements["run_name=spot"] = "run_name=spot save_steps=5"  # or the tiny model gets no snapshot
    reader.type_through("zoray submit")
    reader.wait_for("spot", " joins .* joins ")
    cluster.allow(5)
    cluster.pass_step("spot", 4)
    reader.type_through("kill")
    reader.wait_for("spot", "is lost.*1 of 2 replicas")
    cluster.allow(13)
    cluster.pass_step("spot", 12)
    reader.type_through("ray start")
    reader.wait_for("spot", "is lost.* joins ")
    cluster.release()
    reader.type_through("zoray verify calm")
    spot, calm = (RunFolder(cluster.runs / run).last("digests") for run in ("spot", "calm"))
    assert (spot["step"], spot["digest"]) == (calm["step"], calm["digest"])
