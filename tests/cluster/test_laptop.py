"""A user who has only the address of a cluster's dashboard. The tests are the steps of one story."""

from __future__ import annotations

import filecmp
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from launch.jobs.job_client import ENDED, JobServer
from tests.cluster.apart import SECRET, Apart, machines_apart
from tests.support.chat_templates import ROLE_AND_COLON
from tests.support.manual import readme_commands
from tests.support.ray_nodes import until
from zoray.errors import NumericsError
from zoray.run.folder import RunFolder

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1800)]

KEYS = "model=model max_steps=10000 lr_scheduler_type=constant grow=null directions=16 max_eval_samples=4"
KEYS += " trainable.calibrated.examples=4"
REWARD = """
import os

def length(completions):
    return [len(text) + int(os.environ["BONUS"]) for text in completions]
"""
PEAK_MEMORY = """
import atexit, zoray.__main__
atexit.register(lambda: print(next(line for line in open("/proc/self/status") if "VmHWM" in line).split()[1]))
zoray.__main__.main()
"""


@pytest.fixture(scope="module")
def apart(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Apart]:
    with machines_apart(tmp_path_factory.mktemp("apart")) as cluster:
        cluster.start_head(jobs=True, **{"num-cpus": "0"})
        yield cluster


def test_the_readme_begins_with_a_trial_without_the_cluster(apart: Apart) -> None:
    init, train, export = readme_commands()[-3:]
    model = shutil.copytree(apart.model, apart.laptop / "chat-model")
    (model / "chat_template.jinja").write_text(ROLE_AND_COLON)
    for command in (init, f"{train} model=chat-model max_steps=2", export):
        apart.shell(f"env -u ZORAY_ADDRESS {command}")
    assert (apart.laptop / export.split()[-1] / "model.safetensors").exists()


def test_the_readmes_five_commands_bring_an_adapter_home(apart: Apart, monkeypatch: pytest.MonkeyPatch) -> None:
    init, submit, scale, watch, export = (
        f"env -u ZORAY_ADDRESS {command}".replace("HEAD:8265", apart.http) for command in readme_commands()[:5]
    )
    jobs = JobServer(apart.http)
    worker = apart.add_worker("one")
    shutil.copytree(apart.model, apart.laptop / "model")
    settings = apart.laptop / "model/config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"n_layer": 1}))
    apart.shell(init)
    said = apart.shell(f"{submit} {KEYS} --env HF_TOKEN")
    assert any(all(name in line for name in ("model", "train.jsonl", "eval.jsonl")) for line in said.splitlines())
    apart.pass_step("first", 1)
    apart.shell(scale)
    until(lambda: (status := jobs.run_status(jobs.run("first"))) and status.target == 4, "the new number of replicas")

    apart.kill(worker)
    apart.add_worker("two")
    apart.pass_step("first", apart.pass_step("first", 0) + 1)
    job = jobs.run("first")
    assert job["metadata"]["job_name"] == "first" and "first" in job["submission_id"]
    apart.shell(f"ray job stop --address http://{apart.http} {job['submission_id']}")
    assert jobs.run("first")["status"] == "STOPPED"

    (apart.laptop / "train.jsonl").rename(apart.laptop / "moved.jsonl")
    shutil.rmtree(next((apart.root / "two/ray").glob("ray/session_2*/runtime_resources/py_modules_files/*/zoray-*")))
    steps = json.loads(apart.shell("zoray status first --json"))["step"] + 3
    assert "uploading" not in apart.shell(f"zoray resume first max_steps={steps} replicas=1")
    screen = apart.shell(f"TTY_COMPATIBLE=1 TERM=xterm {watch}")
    assert "\x1b[" in screen and "r0" in screen and "zoray export" in screen
    apart.shell(export)

    assert jobs.run("first")["runtime_env"]["env_vars"]["HF_TOKEN"] == SECRET
    stored = [path.read_bytes() for path in apart.runs.rglob("*") if path.is_file()]
    logs = apart.shell("zoray logs first")
    assert SECRET not in logs + job["entrypoint"] and SECRET.encode() not in b"".join(stored)
    assert "is lost" in logs and "through Ray" in logs

    from peft import AutoPeftModelForCausalLM

    monkeypatch.chdir(apart.laptop)
    model = AutoPeftModelForCausalLM.from_pretrained("adapter")
    assert any(weight.any() for name, weight in model.named_parameters() if "lora_B" in name)


def test_that_adapter_goes_up_again_and_is_continued(apart: Apart) -> None:
    recipe = "trainable=lora method=curvature directions=2"
    keys = "model=adapter task.train=moved.jsonl max_eval_samples=4 max_steps=1 grow=null"
    apart.shell(f"zoray submit run.yaml run_name=second {recipe} {keys} --follow")
    first, second = (list(RunFolder(apart.runs / run).rows("evaluations")) for run in ("first", "second"))
    assert second[0]["loss"] == pytest.approx(first[-1]["loss"], abs=1e-4) != first[0]["loss"]
    apart.shell("zoray export second --adapter --to continued")
    settings = json.loads((apart.laptop / "continued/adapter_config.json").read_text())
    assert apart.laptop / settings["base_model_name_or_path"] == apart.laptop / "model"


def test_code_and_a_runtime_environment_reach_the_workers_also_after_a_resume(apart: Apart) -> None:
    (apart.laptop / "code").mkdir()
    (apart.laptop / "code/scores.py").write_text(REWARD)
    (apart.laptop / "env.yaml").write_text('{working_dir: code, env_vars: {BONUS: "1000"}}')
    task = {"train": "eval.jsonl", "prompt": "{text}", "reward": "scores:length", "max_new_tokens": 2}
    keys = {"model": "model", "task": task, "optimizer": "adamw", "lr_scheduler_type": "constant", "replicas": 1}
    (apart.laptop / "code/run.yaml").write_text(json.dumps(keys))
    assert "INFO" not in apart.shell("zoray submit code/run.yaml run_name=own max_steps=1 --runtime-env env.yaml -f")
    apart.shell("zoray resume own max_steps=2 --follow")
    steps = (apart.runs / "own/metrics/steps.jsonl").read_text().splitlines()
    assert [json.loads(step)["loss"] <= -1000 for step in steps] == [True, True]


def small_project(apart: Apart, name: str, bonus: str) -> Path:
    """Return a folder with a run whose mean reward is the expression `bonus`, in a module that its own imports."""
    folder = apart.laptop / name
    shutil.copytree(apart.model, folder / "model")
    (folder / "rows.jsonl").write_text('{"prompt": "Return the"}\n{"prompt": "If the"}\n')
    score = "def score(answers): return [helper.bonus() + (-1) ** number for number in range(len(answers))]"
    (folder / "scores.py").write_text(f"import helper\n{score}")
    (folder / "helper.py").write_text(f"def bonus(): return {bonus}")
    task = {"prompts": "rows.jsonl", "reward": "scores:score", "max_new_tokens": 2, "samples": 2}
    keys = {"model": "model", "task": task, "optimizer": "adamw", "lr_scheduler_type": "constant", "replicas": 1}
    (folder / "run.yaml").write_text(json.dumps(keys | {"run_name": name, "batch_size": 2}))
    if apart.machine == "head":
        apart.add_worker("two")
    return folder


def test_a_fixed_reward_arrives_by_the_command_that_its_error_prints(apart: Apart) -> None:
    project = small_project(apart, "fixed", "{}['bonus']")
    said = apart.shell("zoray submit fixed/run.yaml max_steps=6 -f", code=NumericsError.exit_code)
    assert "helper.py:1" in said and "KeyError" in said.rpartition("error: ")[2]
    (project / "helper.py").write_text("def bonus(): return 7")
    apart.shell(re.findall(r"zoray resume [^#`\n]+", said)[-1] + " -f")
    shutil.rmtree(project)
    apart.shell("zoray resume fixed max_steps=7 -f")
    assert [row["loss"] for row in RunFolder(apart.runs / "fixed").rows("steps")] == [-7] * 7
    assert "--- job" not in apart.shell("zoray logs fixed 2>/dev/null")


def test_a_resumed_module_has_the_files_beside_it_and_the_run_its_own_data(apart: Apart) -> None:
    project = small_project(apart, "beside", "int(open(__file__ + '.txt').read())")
    (project / "helper.py.txt").write_text("7")
    apart.shell("cd beside && zoray submit run.yaml max_steps=1 --working-dir . -f")
    (project / "rows.jsonl").write_text('{"prompt": "For the next run"}\n')
    apart.shell("zoray resume beside max_steps=2 -f")
    assert [row["loss"] for row in RunFolder(apart.runs / "beside").rows("steps")] == [-7, -7]


def test_the_other_commands_read_the_run(apart: Apart) -> None:
    assert json.loads(apart.shell("zoray ledger first --json --last 1"))["step"] > 1
    assert json.loads(apart.shell("zoray eval first --json 2>/dev/null"))["loss"] > 0
    apart.shell("zoray plot first --to 'a $b.png'")
    assert (apart.laptop / "a $b.png").read_bytes().startswith(b"\x89PNG")
    assert "nothing" in apart.shell("zoray ledger nothing --parquet steps.parquet", code=6)
    assert not (apart.laptop / "steps.parquet").exists()


def test_a_run_of_200_mb_is_fetched_in_the_memory_of_a_small_reply(apart: Apart) -> None:
    with (apart.runs / "first/large").open("wb") as file:
        file.writelines(os.urandom(1_000_000) for _ in range(200))
    zoray = shlex.join([sys.executable, "-c", PEAK_MEMORY])
    small, large = (
        int(apart.shell(f"{zoray} {words}").split()[-1]) for words in ("ledger first", "copy first --to home")
    )
    assert large - small < 20_000  # kB
    assert filecmp.cmp(apart.runs / "first/large", apart.laptop / "home/large", shallow=False)
    until(lambda: not list(apart.root.glob("head/cache/reply-*")), "the deletion of the replies")
    (apart.runs / "first").rename(apart.root / "head/gone")
    apart.shell("ZORAY_ADDRESS= zoray verify ./home")


def test_a_run_of_plain_ray_job_submit_outlasts_its_upload_and_is_found(apart: Apart) -> None:
    apart.shell("zoray init spsa --to project && cp -r model project")
    train = f"zoray train run.yaml run_name=plain replicas=1 trainable=calibrated {KEYS}"
    apart.shell(f"ray job submit --address http://{apart.http} --no-wait --working-dir project -- {train}")
    jobs = JobServer(apart.http)
    until(lambda: "plain" in jobs.runs(), "the run among the jobs")
    apart.pass_step("plain", 0)
    assert json.loads(apart.shell("zoray status plain --json"))["state"] == "running"
    shutil.rmtree(next(apart.root.glob("head/ray/ray/session_2*/runtime_resources/working_dir_files/*/model")).parent)
    apart.shell("zoray stop plain")
    until(lambda: jobs.run("plain")["status"] in ENDED, "the end of the job")
    assert "zoray resume" in apart.shell("zoray logs plain") and jobs.run("plain")["driver_exit_code"] == 130
    apart.shell("zoray export plain --to merged")
    assert (apart.laptop / "merged/config.json").exists()


def test_a_resume_finds_its_tokens_and_the_run_is_deleted(apart: Apart) -> None:
    small_project(apart, "gone", "7")
    apart.shell("zoray submit gone/run.yaml max_steps=1 -f")
    tokens = set(apart.root.glob("two/cache/tokenized/*/index.json"))
    apart.shell("zoray resume gone max_steps=2 -f")
    assert tokens and set(apart.root.glob("two/cache/tokenized/*/index.json")) == tokens
    assert "gone" in apart.shell("zoray list")
    apart.shell("echo y | zoray delete gone")
    assert not (apart.runs / "gone").exists()
