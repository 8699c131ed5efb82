"""A classification on Ray shows what it gets wrong, in its summary and on its page."""

from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from launch.terminal.outcome import outcome
from launch.watching.plot import plot
from tests.support.browser import chromium, opened
from tests.support.guests import guest, without_own_replica
from tests.support.ray_runs import after, assert_same_result
from zoray.schema import RunConfig

MARKUP = "<img src=x onerror=window.ran=1>"

pytestmark = pytest.mark.release


def test_a_class_that_is_never_predicted_is_shown(inputs, launch, tmp_path):
    task = {"kind": "classification", "labels": [MARKUP, "fine"], "class_weight": {"fine": 1000}}
    keys = {
        "task": inputs.base["task"] | task,
        "trainable": "head",
        "method": None,
        "directions": 32,
        "per_direction_batch_size": 30,
    }
    folder = launch(inputs.config(**keys, replicas=1)).folder
    last = folder.last("evaluations")
    assert (last["macro_f1"], last["majority_accuracy"]) == pytest.approx((1 / 3, 0.5))
    summary = "\n".join(outcome(folder, last["step"]))
    assert "macro F1 0.333" in summary and MARKUP in summary.partition("never predicts")[2]

    plot(folder.name, tmp_path / "page.html", inputs.base["output_dir"])
    with chromium() as browser, opened(browser, (tmp_path / "page.html").as_uri()) as page:
        expect(page.locator("#classes table").first.locator("td")).to_have_text([MARKUP, "0", "5", "fine", "0", "5"])
        expect(page.locator("#classes p")).to_contain_text(MARKUP)
        assert page.locator("img").count() == 0


@pytest.mark.parametrize(
    "keys",
    [
        {"trainable": {"calibrated": {"examples": 8}}, "directions": 4, "directions_per_pass": 2},
        {"optimizer": "adamw", "learning_rate": 0.01, "batch_size": 4, "per_pass_batch_size": 2},
    ],
)
def test_shards_and_a_guest_change_no_weighted_step_and_no_count(inputs, launch, pool, keys):
    task = inputs.base["task"] | {"kind": "classification", "class_weight": {"0": 3}}
    keys = keys | {name: inputs.base[name] for name in ("model", "output_dir", "max_steps")}
    keys |= {"task": task, "replicas": 1}
    alone = launch(RunConfig.model_validate(keys))
    with ExitStack() as guests:

        async def hand_over(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)

        sharded = RunConfig.model_validate(keys | {"memory": {"kind": "zero3", "shards": 2}})
        ran = launch(sharded, at=after({3: hand_over}))
    assert_same_result(ran, alone)
    rows = list(ran.folder.rows("evaluations"))
    assert rows == list(alone.folder.rows("evaluations"))
    assert [sum(cell[2] for cell in row["confusion"]) for row in rows] == [10, 10]
