"""Fixtures of the comparisons with TRL."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.oracle.models import ALL_FAMILIES, save_model
from tests.oracle.stated import FixedDate


@pytest.fixture(scope="session")
def model_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Return the folder of a family's tiny model, by the family's name. Each is made once."""
    return cache(lambda name: save_model(ALL_FAMILIES[name], tmp_path_factory.mktemp(name)))


@pytest.fixture(autouse=True)
def quiet_trl(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """TRL reports no usage, and `datasets` does not hash the tokenizer for each `map`, which takes most of its time."""
    import datasets
    from datasets.fingerprint import generate_random_fingerprint

    monkeypatch.setenv("TRL_EXPERIMENTAL_SILENCE", "1")
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    for module in ("fingerprint", "arrow_dataset"):
        monkeypatch.setattr(f"datasets.{module}.update_fingerprint", lambda *_: generate_random_fingerprint())
    datasets.disable_progress_bars()
    yield
    datasets.enable_progress_bars()


@pytest.fixture(autouse=True)
def fixed_date(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", FixedDate)
