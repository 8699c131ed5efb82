"""`estimator: backprop` on a real Ray: the machines do not change its ledger."""

import pytest

from tests.support.ray_recipes import BACKPROP, HYBRID
from tests.support.ray_runs import after, assert_same_result, until_active

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_a_join_and_a_resume_leave_the_ledger_as_it_is(inputs, launch):
    async def grow(coordinator):
        coordinator.scale(2)
        await until_active(coordinator, 2)

    config = inputs.config(replicas=1, **{**HYBRID, "max_steps": 8})
    undisturbed = launch(config)
    first, *_, last = undisturbed.folder.rows("evaluations")
    assert last["loss"] < first["loss"]
    stopped = launch(config, at=after({3: grow, 6: lambda run: run.stop()}))
    assert stopped.finish.step == 6 and max(row["replicas"] for row in stopped.folder.rows("steps")) == 2
    assert_same_result(launch(config, stopped.folder), undisturbed)


def test_the_metrics_count_slopes_and_bytes(inputs, launch):
    ran = launch(inputs.config(replicas=1, **{**BACKPROP, "max_steps": 2}))
    row = ran.folder.last("steps")
    assert 3000 < row["directions"] < 4000 and row["gradient_rms"] > 0
    assert 7 * 16 < row["tokens"] <= 8 * 16  # the last sequence of the text is shorter
    assert 2 * 4 * row["directions"] < row["received"] < 2 * 4 * 4000
    total = ran.coordinator.exporter.registry.get_sample_value("zoray_directions_total", {"run": ran.folder.name})
    assert total == 2 * row["directions"]
