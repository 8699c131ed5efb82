"""The command: what it prints, where it prints it, and its exit status, for good input and bad."""

from __future__ import annotations

import json
import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from launch.cli import app
from tests.support.cli import Zoray
from tests.support.paths import ROOT
from tests.support.reward_functions import variety
from tests.support.run_builder import BuiltRun, build_run, write_config
from zoray import __version__
from zoray.errors import RunError, ZorayError
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder


def edit(folder: RunFolder, **keys: Any) -> None:
    """Change keys of config.yaml as a user might with an editor."""
    settings = yaml.safe_load(folder.config_path.read_text())
    folder.config_path.write_text(yaml.safe_dump({**settings, **keys}))


def damage(folder: RunFolder, step: int) -> int:
    """Flip a bit in the record of a step; returns the offset of the record."""
    path = folder.ledger / "commits.bin"
    with Ledger.open(folder.ledger) as ledger:
        later = sum(len(commit.encode()) for commit in ledger.commits(step))
    data = bytearray(path.read_bytes())
    data[len(data) - later + 30] ^= 1
    path.write_bytes(data)
    return len(data) - later


# ---- the command itself ----


def test_version(zoray: Zoray) -> None:
    assert zoray("--version") == (0, f"zoray {__version__}\n", "")


HEAVY = ["torch", "ray", "transformers", "numpy", "pyarrow", "safetensors", "matplotlib", "yaml", "zoray.run_file"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "heavy"),
    [(["--help"], HEAVY), (["export", "--help"], HEAVY), (["ledger", "a"], HEAVY[:3]), (["status", "a"], HEAVY[:3])],
)
def test_nothing_heavy_is_imported_to_answer_at_once(words: list[str], heavy: list[str]) -> None:
    code = (
        f"import sys\nfrom launch.cli import main\nsys.argv = ['zoray', *{words!r}]\n"
        f"try: main()\nexcept SystemExit: print([name for name in {heavy!r} if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize("words", [["fly"], ["train"], ["ledger", "a", "--last", "0"], ["eval", "a", "--step", "x"]])
def test_usage_errors_exit_2(zoray: Zoray, words: list[str]) -> None:
    said = zoray(*words)
    assert said.status == 2 and "Usage" in said.err


@pytest.mark.parametrize("kind", [ZorayError, *ZorayError.__subclasses__()])
def test_an_error_is_a_short_message_and_its_exit_status(
    zoray: Zoray, monkeypatch: pytest.MonkeyPatch, kind: type[ZorayError]
) -> None:
    def fail(*arguments: Any) -> None:
        raise kind("It broke [bold].", where="here", advice="fix it")

    monkeypatch.setattr("launch.watching.plot.plot", fail)
    assert zoray("plot", "a") == (kind.exit_code, "", "error: It broke [bold].\n  where: here\n  to do: Fix it.\n")
    with pytest.raises(kind):
        zoray("--debug", "plot", "a")


def test_all_that_is_wrong_with_a_configuration_is_said_before_a_folder_is_made(zoray: Zoray, tmp_path: Path) -> None:
    said = zoray("train", str(write_config(tmp_path, directoins=3)), "learning_rate=fast")
    assert said.status == 2 and "Traceback" not in said.err
    assert "directoins" in said.err and "directions" in said.err.replace("directoins", "")
    assert "learning_rate" in said.err
    assert not (tmp_path / "runs").exists()


# ---- finding a run ----


@pytest.mark.parametrize("command", ["resume", "status", "watch", "stop", "eval", "verify", "ledger", "plot"])
def test_an_unknown_run_lists_those_there_are(zoray: Zoray, built: BuiltRun, command: str) -> None:
    said = zoray(command, "tinny", "--output-dir", built.output_dir)
    assert said.status == 6 and "'tinny'" in said.err and "one of: tiny" in said.err
    assert "zoray train" in zoray(command, "tinny").err


def test_a_run_without_its_configuration_is_said_to_be_one(zoray: Zoray, copied: RunFolder) -> None:
    copied.config_path.unlink()
    said = zoray("resume", str(copied.path))
    assert said.status == 6 and "has no config.yaml" in said.err


# ---- a damaged ledger ----


def test_repair_keeps_the_steps_before_the_damage(
    zoray: Zoray, copied: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    damage(copied, 3)
    monkeypatch.setattr("launch.training.train._run", lambda *_, **__: None)
    assert zoray("resume", str(copied.path), "--repair").status == 0
    with Ledger.open(copied.ledger) as ledger:
        assert ledger.next_step == 3


def test_the_pages_name_commands_and_options_that_exist() -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    for page in (ROOT / "README.md", ROOT / "k8s" / "README.md", *ROOT.glob("docs/[a-z]*.md")):
        text = page.read_text().replace("\\\n", " ")
        for name, words in re.findall(r"(?<!-n )\bzoray (?!import )([a-z]+)\b([^`\n#|>]*)", text):
            known = {option for each in commands[name].params for option in each.opts + each.secondary_opts}
            assert set(re.findall(r"(?<!\S)--[a-z-]+", words)) <= known, (page.name, name)


@pytest.mark.slow
def test_a_damaged_ledger_is_noticed_by_every_command(
    zoray: Zoray, copied: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "launch.training.train.connect", lambda _: pytest.fail("Ray was started for a ledger that is damaged")
    )
    offset = damage(copied, 3)
    before = (copied.ledger / "commits.bin").read_bytes()
    for command in ("resume", "verify", "ledger", "eval"):
        said = zoray(command, str(copied.path))
        assert said.status == 5 and f"byte {offset}" in said.err, command
    assert f"byte {offset}" in zoray("list", "--output-dir", str(copied.path.parent)).out
    assert json.loads(zoray("status", str(copied.path), "--json").out)["state"] == "damaged"
    assert (copied.ledger / "commits.bin").read_bytes() == before


def test_an_incomplete_last_record_is_a_warning(zoray: Zoray, copied: RunFolder) -> None:
    path = copied.ledger / "commits.bin"
    torn = path.read_bytes() + struct.pack("<I", 71) + b"\1\2"
    path.write_bytes(torn)
    said = zoray("ledger", str(copied.path), "--json")
    assert said.status == 0 and len(said.out.splitlines()) == 6 and "warning: " in said.err
    assert path.read_bytes() == torn


def test_a_finished_run_is_not_started_again(zoray: Zoray, copied: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "launch.training.train.connect", lambda _: pytest.fail("Ray was started for a run that is finished")
    )
    copied.write_state({"state": "done", "step": 6, "text": "all 6 steps are committed"})
    said = zoray("resume", str(copied.path))
    assert said.status == 0 and "is finished" in said.out and "zoray export" in said.out


def test_a_run_is_not_continued_as_another_one(zoray: Zoray, copied: RunFolder) -> None:
    said = zoray("resume", str(copied.path), "epsilon=0.1")
    assert said.status == 6 and "epsilon was 0.001 and would become 0.1" in said.err


# ---- eval, and what every command that replays has in common ----


@pytest.mark.slow
def test_eval_gives_what_the_run_measured(zoray: Zoray, built: BuiltRun) -> None:
    for step, expected in built.evaluations.items():
        found = json.loads(zoray("eval", str(built.folder.path), "--json", "--step", str(step)).out)
        assert found["step"] == step and found["count"] == expected.count
        assert found["loss"] == pytest.approx(expected.loss, rel=1e-6)
        assert found["standard_error"] == pytest.approx(expected.standard_error, rel=1e-5)
    assert f"loss {expected.loss:.4f} ± {expected.standard_error:.4f}" in zoray("eval", str(built.folder.path)).out


def test_eval_uses_all_held_out_examples(zoray: Zoray, built: BuiltRun, copied: RunFolder) -> None:
    edit(copied, max_eval_samples=3)
    found = json.loads(zoray("eval", str(copied.path), "--json").out)
    assert found["count"] == built.evaluations[6].count > 3


@pytest.mark.slow
def test_eval_and_answers_of_a_run_with_rewards(zoray: Zoray, tmp_path: Path) -> None:
    """One of the held-out prompts has no reward."""
    (tmp_path / "held-out.jsonl").write_text('{"text": "a dull film"}\n{"text": "no film was"}\n')
    task = {"prompt": "{text}", "reward": "tests.support.reward_functions:sometimes", "max_new_tokens": 5}
    task |= {"eval": str(tmp_path / "held-out.jsonl"), "max_length": 32}
    run = build_run(tmp_path / "built", kind="reward", task=task, max_steps=2, learning_rate=1.0, epsilon=0.1)
    said = zoray("eval", str(run.folder.path))
    assert "held-out reward unknown" in said.out and "0 examples" not in said.out
    assert "sometimes: ValueError: not this one" in said.err
    shown = zoray("answers", str(run.folder.path)).out
    (first, before), (last, after) = re.findall(r"reward (\d\S+): '(.*)'", shown)
    assert [float(first), float(last)] == pytest.approx(variety([before, after]), abs=0.005) and before != after
    assert shown.count("unknown") == 2


def test_a_step_that_is_not_in_the_ledger(zoray: Zoray, built: BuiltRun) -> None:
    said = zoray("eval", str(built.folder.path), "--step", "7")
    assert said.status == 6 and "no step 7" in said.err and "0 to 6" in said.err


def test_a_config_edited_to_compute_something_else_is_refused(zoray: Zoray, copied: RunFolder) -> None:
    edit(copied, replicas=7, max_steps=100)
    assert zoray("verify", str(copied.path)).status == 0
    edit(copied, epsilon=0.5)
    said = zoray("verify", str(copied.path))
    assert said.status == 5 and "epsilon = 0.5" in said.err and "0.001" in said.err and "replicas" not in said.err


def test_only_the_weights_of_a_model_count(zoray: Zoray, built: BuiltRun, copied: RunFolder, tmp_path: Path) -> None:
    place = shutil.copytree(built.config.model, tmp_path / "elsewhere")
    edit(copied, model=str(place))
    assert zoray("verify", str(copied.path)).status == 0
    data = bytearray((place / "model.safetensors").read_bytes())
    data[-1] ^= 1
    (place / "model.safetensors").write_bytes(data)
    said = zoray("verify", str(copied.path))
    assert said.status == 5 and "another base model" in said.err


# ---- log and plot ----


def test_ledger_as_json_has_everything_in_a_commit(zoray: Zoray, built: BuiltRun) -> None:
    rows = [
        json.loads(line, parse_constant=pytest.fail)
        for line in zoray("ledger", str(built.folder.path), "--json").out.splitlines()
    ]
    with Ledger.open(built.folder.ledger) as ledger:
        commits = list(ledger.commits())
    for row, commit, measured in zip(rows, commits, built.folder.rows("steps"), strict=True):
        assert row["hash"] == commit.hash.hex() and tuple(row["coefficients"]) == commit.coefficients
        assert (row["loss"], row["eta"], row["decay"]) == (commit.loss, commit.eta, commit.decay)
        assert row["gradient_rms"] == measured["gradient_rms"] and row["seconds"] == 0.25
    table = zoray("ledger", str(built.folder.path), "--last", "2").out.splitlines()
    assert [line.split()[0] for line in table] == ["step", "4", "5"] and rows[5]["hash"][:12] in table[-1]


def test_ledger_as_parquet_has_the_same_columns_without_metrics(
    zoray: Zoray, copied: RunFolder, tmp_path: Path
) -> None:
    import pyarrow.parquet as pq

    assert zoray("ledger", str(copied.path), "--parquet", str(tmp_path / "with")).status == 0
    (copied.path / "metrics" / "steps.jsonl").unlink()
    assert zoray("ledger", str(copied.path), "--parquet", str(tmp_path / "without")).status == 0
    assert pq.read_schema(tmp_path / "with") == pq.read_schema(tmp_path / "without")
    assert zoray("ledger", str(copied.path), "--parquet", str(tmp_path / "no" / "folder")).status == 6


@pytest.mark.slow
def test_plot_draws_something_in_each_panel(zoray: Zoray, copied: RunFolder) -> None:
    from matplotlib.image import imread

    said = zoray("plot", str(copied.path))
    assert said.out == f"{copied.path / 'plot.png'}\n"
    pixels = imread(copied.path / "plot.png")[..., :3]
    height, width = (extent // 2 for extent in pixels.shape[:2])
    for panel in (pixels[:height, :width], pixels[:height, width:], pixels[height:, :width], pixels[height:, width:]):
        assert (panel.max(-1) - panel.min(-1) > 0.2).sum() > 100
    (copied.path / "metrics" / "steps.jsonl").unlink()
    assert zoray("plot", str(copied.path)).status == 6


def test_an_unexpected_exception_keeps_its_traceback(zoray: Zoray, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("launch.watching.plot.plot", lambda *arguments: {}["unexpected"])
    with pytest.raises(KeyError, match="unexpected"):
        zoray("plot", "a")


def test_debug_can_be_set_in_the_environment(zoray: Zoray, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZORAY_DEBUG", "1")
    with pytest.raises(RunError):
        zoray("plot", "nowhere")
