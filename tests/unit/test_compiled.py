"""Passes as compiled code: the same losses, and nothing is compiled again between steps."""

from __future__ import annotations

import logging
from functools import partial

import pytest
import torch
from torch._dynamo.utils import counters

from tests.unit.test_architectures import batch_for, check, make
from zoray.forward import proof
from zoray.forward.compiled import of_few_widths
from zoray.replica import Replica


@pytest.fixture
def compiling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compile on processors too; the compiler's first half is enough to count."""
    torch._dynamo.reset()
    monkeypatch.setattr(logging.getLogger("torch.__trace"), "disabled", True)  # it writes thousands of lines
    counters.clear()
    monkeypatch.setattr(proof, "compiles", lambda *_: True)
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager", fullgraph=True))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_nothing_is_compiled_again_between_steps(name: str, compiling: None, monkeypatch: pytest.MonkeyPatch) -> None:
    model = make(name)
    replica, batch = Replica(model, run_seed=5), batch_for(model, rows=4, length=10)
    replica.prove(batch, compiled=True)
    assert not counters["stats"], "an evaluation needs no compiled code"
    check(model, replica, batch)
    replica.run_pass(0, [0, 1], [batch] * 2, 1e-3)
    known = counters["stats"]["unique_graphs"]
    for step in range(3):
        for length in (9, 10, 12):
            found = replica.run_pass(step, [0, 1], [batch_for(model, 4, length)] * 2, 1e-3)
        assert len(found) == 2
    assert replica._prober is not None and replica._prober.model.compiled and not counters["graph_break"]
    assert not replica._prober.model.compiled.failed and counters["stats"]["unique_graphs"] == known


@pytest.mark.slow
def test_without_a_compiler_the_model_runs_as_it_is_written(
    compiling: None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_compiler(*_: object, **options: object) -> None:
        raise OSError("not installed")

    monkeypatch.setattr(torch, "compile", partial(torch.compile.func, backend=no_compiler))  # type: ignore[attr-defined]
    model = make("gpt2")
    replica, batch = Replica(model, run_seed=5), batch_for(model)
    replica.prove(batch, compiled=True)
    check(model, replica, batch)
    assert caplog.text.count("passes run without torch.compile") == 1 and "OSError: not installed" in caplog.text


def test_widths_are_few() -> None:
    def width(tokens: int, longest: int | None = None) -> int:
        batch = {"attention_mask": torch.ones(2, tokens), "words": torch.ones(2, tokens)}
        found = of_few_widths(batch, 0, longest)
        assert found["words"].shape[1] == tokens, "further words would be further answers"
        return found["attention_mask"].shape[1]

    assert sorted({width(n) for n in range(1, 129)}) == [8, 12, 16, 24, 32, 48, 64, 96, 128]
    assert width(50, longest=60) == 60 and width(70, longest=60) == 70
