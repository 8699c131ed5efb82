"""`dtype: auto` in a run. Without GPUs it is float32 when the file is read, so here it is left open by force."""

import pytest

from tests.support.ray_runs import after, until_active


@pytest.mark.slow
def test_the_first_replica_chooses_the_dtype_and_the_run_records_it(inputs, launch):
    async def grow(coordinator):
        coordinator.scale(2)
        await until_active(coordinator, 2)

    config = inputs.config(replicas=1, max_steps=4).model_copy(update={"dtype": "auto"})
    stopped = launch(config, at=after({1: grow, 2: lambda run: run.stop()}))
    assert "dtype: float32" in stopped.folder.config_path.read_text().replace('"', "")
    assert stopped.coordinator.training.ledger.header["mathematics"]["dtype"] == "float32"
    assert launch(config, stopped.folder).finish.reason == "done"  # as a coordinator that takes over gets it
