"""Whatever would change the numbers of a run is noticed, and named."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from zoray import __version__
from zoray.errors import LedgerError, RunError
from zoray.model.forward.self_check import SelfCheck
from zoray.model.replica import Replica
from zoray.run.identity import (
    Identity,
    check_base,
    check_header,
    check_newcomer,
    code_digest,
    identify,
    ledger_header,
)
from zoray.schema import RunConfig
from zoray.user_code.functions import SOURCE


def config(**keys: Any) -> RunConfig:
    task = {"kind": "causal_lm", "train": "t"}
    return RunConfig.model_validate({"model": "m", "max_steps": 9, "task": task, "method": "curvature", **keys})


def new_replica(change: float = 0.0) -> Replica:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.LayerNorm(4))
    with torch.no_grad():
        model[1].bias[0] += change
    return Replica(model, 0)


SETTINGS = '{"spelling": "1", "values": {"scale": 1}}'
IDENTITY = replace(identify(new_replica(), "da7a", config()), settings=SETTINGS)


def other_value(field: str) -> Any:
    return {"proof": {"chunked": True}, "settings": SETTINGS.replace("1", "2")}.get(field, "other")


def header() -> dict[str, Any]:
    """As it is read from a ledger."""
    task: Any = SimpleNamespace(num_labels=2, id2label={0: "bad", 1: "good"})
    read: dict[str, Any] = json.loads(json.dumps(ledger_header(config(), IDENTITY, task)))
    return read


@pytest.mark.parametrize("field", Identity.__slots__)
def test_a_replica_that_differs_is_refused(field: str) -> None:
    other = replace(IDENTITY, **{field: other_value(field)})
    IDENTITY.check(replace(IDENTITY), "r1")
    with pytest.raises(RunError, match="r1 has another") as caught:
        IDENTITY.check(other, "r1")
    assert caught.value.where == f"handshake, {field}"


def test_a_measured_error_in_a_reason_is_no_difference() -> None:
    """Other CPUs measure other last digits."""
    found = []
    for reason in ("rows come out wrong together (error 0.26)", "rows come out wrong together (error 0.21)"):
        replica = new_replica()
        replica.probers.result = SelfCheck(by_row=False, chunked=False, reasons=(reason,))
        found.append(identify(replica, "da7a", config()))
    assert found[0] == found[1]


def test_another_gpus_verdict_on_shared_forwards_is_no_difference() -> None:
    """The replica adopts the run's."""
    first, other = (replace(IDENTITY, proof={"by_row": by_row, "chunked": True}) for by_row in (True, False))
    first.check(other, "r1")
    check_header({**header(), "identity": {**header()["identity"], "proof": first.proof}}, other, config(), "here")
    with pytest.raises(RunError):
        first.check(replace(IDENTITY, proof={"by_row": True, "chunked": False}), "r1")


def test_a_run_continues_with_another_version_and_harmless_keys_only() -> None:
    check_header(header(), replace(IDENTITY, version="9", code="x"), config(replicas=7, save_steps=3), "here")
    check_header(header(), replace(IDENTITY, objective=f"loss{SOURCE}a function that was mended"), config(), "here")
    for key, value in {"epsilon": 0.5, "directions": 3, "seed": 1, "dtype": "bfloat16", "trainable": "w"}.items():
        with pytest.raises(LedgerError, match=f"made with {key} = "):
            check_header(header(), IDENTITY, config(**{key: value}), "here")
    for field in ("base", "layout", "data", "proof", "objective", "settings"):
        with pytest.raises(LedgerError, match="belongs to another") as caught:
            check_header(header(), replace(IDENTITY, **{field: other_value(field)}), config(), "here")
        assert caught.value.where == f"here, identity.{field}"


def test_a_newcomer_needs_this_process_s_code_and_configuration() -> None:
    assert (IDENTITY.version, IDENTITY.code) == (__version__, code_digest())
    check_newcomer(IDENTITY, config(replicas=9), "r3")
    with pytest.raises(RunError, match="another code"):
        check_newcomer(replace(IDENTITY, code="x"), config(), "r3")
    with pytest.raises(RunError, match="another configuration"):
        check_newcomer(IDENTITY, config(epsilon=0.5), "r3")


def test_a_ledger_is_replayed_onto_its_own_base_model_only() -> None:
    check_base(header(), new_replica(), "here")
    with pytest.raises(LedgerError, match="another base model"):
        check_base(header(), new_replica(change=1.0), "here")
