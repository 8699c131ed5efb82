"""Passes as compiled code: the same losses, and nothing is compiled again between steps."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

import pytest
import torch
from torch._dynamo.utils import counters

from tests.support.architectures import batch_for, check, make
from zoray.model.forward.batch import pad_to_bucket
from zoray.model.replica import Replica


def with_one_block(name: str) -> Any:
    """Tracing takes as long for each further block, and shows the same."""
    model = make(name)
    del (model.transformer.h if name == "gpt2" else model.model.layers)[1:]
    return model


@pytest.fixture
def compiling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compile on CPUs too; the compiler's first half is enough to count."""
    torch._dynamo.reset()
    monkeypatch.setattr(logging.getLogger("torch.__trace"), "disabled", True)  # it writes thousands of lines
    counters.clear()
    monkeypatch.setattr("zoray.model.forward.self_check.worth_compiling", lambda *_: True)
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager", fullgraph=True))


@pytest.mark.release
@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_nothing_is_compiled_again_between_steps(name: str, compiling: None, monkeypatch: pytest.MonkeyPatch) -> None:
    model = with_one_block(name)
    replica, batch = Replica(model, run_seed=5), batch_for(model, rows=4, length=10)
    replica.run_self_check(batch, compiled=True)
    assert not counters["stats"], "an evaluation needs no compiled code"
    check(model, replica, batch)
    replica.run_pass(0, [0, 1], [batch] * 2, 1e-3)
    known = counters["stats"]["unique_graphs"]
    for step in range(3):
        for length in (9, 10, 12):
            found = replica.run_pass(step, [0, 1], [batch_for(model, 4, length)] * 2, 1e-3)
        assert len(found) == 2
    assert (
        replica.probers.checked is not None and replica.probers.checked.model.compiled and not counters["graph_break"]
    )
    assert not replica.probers.checked.model.compiled.failed and counters["stats"]["unique_graphs"] == known


@pytest.mark.slow
def test_without_a_compiler_the_model_runs_as_it_is_written(
    compiling: None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_compiler(*_: object, **options: object) -> None:
        raise OSError("not installed")

    monkeypatch.setattr(torch, "compile", partial(torch.compile.func, backend=no_compiler))  # type: ignore[attr-defined]
    model = with_one_block("gpt2")
    replica, batch = Replica(model, run_seed=5), batch_for(model)
    replica.run_self_check(batch, compiled=True)
    check(model, replica, batch)
    assert caplog.text.count("passes run without torch.compile") == 1 and "OSError: not installed" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "kept"), [("rounds differently", True), ("ignores the perturbation", False)])
def test_in_bfloat16_compiled_code_may_round_differently_but_not_be_wrong(
    fault: str, kept: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = make("llama", torch.bfloat16).requires_grad_(False)
    model.model.layers[0].self_attn.v_proj.requires_grad_(True)
    replica, batch = Replica(model), batch_for(model)

    def compile_badly(forward: Any, **_: Any) -> Any:
        def run(**inputs: Any) -> Any:
            if fault == "ignores the perturbation":
                replica.probers.checked.model.slots._steps.zero_()
            output = forward(**inputs)
            noise = torch.randn(output.logits.shape, generator=torch.Generator().manual_seed(0))
            output.logits = output.logits * (1 + 2**-6 * noise).bfloat16()
            return output

        return run

    monkeypatch.setattr("zoray.model.forward.self_check.worth_compiling", lambda *_: True)
    monkeypatch.setattr(torch, "compile", compile_badly)
    replica.run_self_check(batch, compiled=True)
    replica.probe(0, 0, batch, 1e-3)
    assert (replica.probers.checked.model.compiled is not None) is kept


def test_widths_are_few() -> None:
    def width(tokens: int, longest: int | None = None) -> int:
        batch = {"attention_mask": torch.ones(2, tokens), "words": torch.ones(2, tokens)}
        found = pad_to_bucket(batch, 0, longest)
        assert found["words"].shape[1] == tokens, "further words would be further answers"
        return found["attention_mask"].shape[1]

    assert sorted({width(n) for n in range(1, 129)}) == [8, 12, 16, 24, 32, 48, 64, 96, 128]
    assert width(50, longest=60) == 60 and width(70, longest=60) == 70
