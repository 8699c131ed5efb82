"""`zoray verify`: what it proves, and everything that makes it refuse."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from launch.results.verify import verify
from tests.support.run_builder import build_run
from zoray.errors import LedgerError, NumericsError, ZorayError
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder

REWARD = {"prompt": "{text}", "reward": "tests.support.reward_functions:variety", "max_new_tokens": 5, "max_length": 32}


def refused(folder: RunFolder, kind: type[ZorayError]) -> str:
    with pytest.raises(kind) as caught:
        verify(str(folder.path), "runs")
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "keys"),
    [
        ("gpt2", {"dtype": "bfloat16"}),
        ("gpt2", {"trainable": "bias_and_norm"}),
        ("llama", {"trainable": {"lora": {"r": 2, "target_modules": ["q_proj"]}}, "seed": 9}),
        ("gpt2", {"kind": "reward", "task": REWARD, "epsilon": 0.1}),
    ],
)
def test_a_whole_run(tmp_path: Path, capsys: pytest.CaptureFixture[str], model: str, keys: dict[str, Any]) -> None:
    run = build_run(tmp_path, model, max_steps=3, learning_rate=1.0, **keys)
    assert len({*run.digests.values()}) == 4
    verify("tiny", run.output_dir)
    lines = capsys.readouterr().out.splitlines()
    digest = f"{run.digests[3]:016x}"
    assert lines[-2] == f"step 3: digest {digest} as on the replicas" and lines[-1] == "verified"


def test_without_any_record_it_says_so(copied: RunFolder, capsys: pytest.CaptureFixture[str]) -> None:
    (copied.path / "metrics" / "digests.jsonl").unlink()
    verify(str(copied.path), "runs")
    assert "no digest was recorded" in capsys.readouterr().out


def test_a_recorded_digest_that_replay_does_not_give(copied: RunFolder) -> None:
    copied.append("digests", {"step": 5, "digest": "0123456789abcdef"})
    text = refused(copied, NumericsError)
    assert "step 5" in text


def test_commits_that_were_lost_are_missed(copied: RunFolder) -> None:
    with Ledger.open(copied.ledger) as ledger:
        last = len(next(ledger.commits(5)).encode())
    path = copied.ledger / "commits.bin"
    os.truncate(path, path.stat().st_size - last)
    text = refused(copied, LedgerError)
    assert "step 6" in text and "step 5" in text


def test_a_run_in_progress_is_not_accused(copied: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    """A digest that is recorded while the model is being loaded belongs to a commit that was not read."""
    import launch.results.verify

    load = launch.results.verify.base_replica

    def slow(*arguments: Any) -> Any:
        copied.append("digests", {"step": 7, "digest": "0" * 16})
        return load(*arguments)

    monkeypatch.setattr(launch.results.verify, "base_replica", slow)
    verify(str(copied.path), "runs")
    assert 7 in {row["step"] for row in copied.rows("digests")}
