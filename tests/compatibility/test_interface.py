"""The interface of the last releases is still there, but for what is listed here."""

import json
from pathlib import Path

import pytest

from tests.compatibility.interface import gone, interface

pytestmark = pytest.mark.slow

GONE_ON_PURPOSE = {"key data_rules", "key model_rules", "command zoray log", "command zoray download"}

WITH_THE_COMPILED_PATH = {
    "parameter zoray.Replica.run_self_check(compiled)",
    "place of zoray.Replica.run_self_check(perturbed)",
}

NOT_IN_ITS_MANUAL = {
    *(
        f"name zoray.{optimizer}.{hook}"
        for optimizer in ("AdamW", "Muon", "SlopeOptimizer")
        for hook in ("check", "default_rate", "defaults_after_probe", "trainable", "warnings")
    ),
    "name zoray.Replica.optimizer_state",
    "name zoray.Replica.prepared_sketcher",
    "name zoray.Replica.proof",
    "name zoray.Replica.prove",
    "name zoray.Replica.recorded_base_digest",
    "name zoray.Replica.sketcher",
    "name zoray.Task.beginning",
    "name zoray.TaskSection.for_backprop",
    "name zoray.TaskSection.unrecorded",
    "parameter zoray.Task.count_also_trained(only_if_quick)",
}
"""The record has every member of a public class, and the release has promised only those that its manual shows."""


@pytest.mark.parametrize(
    ("release", "listed"),
    [
        ("0.9.0", GONE_ON_PURPOSE | NOT_IN_ITS_MANUAL | WITH_THE_COMPILED_PATH),
        ("0.10.0", WITH_THE_COMPILED_PATH),
        ("0.11.0", set()),
    ],
)
def test_nothing_else_of_the_interface_is_gone(release, listed):
    recorded = json.loads((Path(__file__).with_name(release) / "api.json").read_text())
    assert set(gone(recorded, interface())) == listed


def test_a_removed_key_is_noticed():
    now = interface()
    assert list(gone(now, {**now, "config": [key for key in now["config"] if key != "seed"]})) == ["key seed"]
