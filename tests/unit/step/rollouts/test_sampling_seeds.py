"""A prompt that is twice in a step is sampled anew, and nothing else changes."""

import pytest

from tests.support.local_run import LocalRun
from tests.support.prompts import opened
from tests.support.reward_tasks import ROWS, TASK
from zoray.model.forward.batch import in_parts
from zoray.step.batches import Batches
from zoray.step.rollouts.groups import with_samples

SPSA_TASK = {**TASK, "temperature": 1.0, "samples": 2}
RUNS = {
    "policy gradient": (TASK, {"optimizer": "adamw", "method": None, "batch_size": 8, "per_pass_batch_size": 4}),
    "spsa": (SPSA_TASK, {"directions": 4, "directions_per_pass": 2, "per_direction_batch_size": 2}),
}


def seeds_of_a_step(folder, name, prompts, **more):
    """Return (example, seed) for each completion of step 1. Both torch and vLLM sample with these seeds."""
    task, keys = RUNS[name]
    config, task = opened(folder, ROWS[:prompts], task, **keys, **more)
    batches = Batches(config, task)

    def seeds(batch):
        rows = with_samples(batch, 2, config.seed, 1) if name == "policy gradient" else batch
        return list(zip(rows["examples"].tolist(), rows["draws"].tolist(), strict=True))

    of_passes = [batch for number in range(len(config.passes)) for batch in batches.of_pass(1, number)]
    return [row for batch in of_passes for part in in_parts(batch, seeds) for row in part]


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_the_repeats_of_a_prompt_get_new_seeds_however_a_pass_is_split(name, tmp_path):
    seeds = seeds_of_a_step(tmp_path, name, 3)
    assert len(seeds) == len({seed for _, seed in seeds}) == 16 and len({example for example, _ in seeds}) == 3
    assert seeds_of_a_step(tmp_path, name, 3, memory={"max_tokens": 1}) == seeds


@pytest.mark.slow
def test_a_pass_samples_different_groups_for_its_one_prompt(tmp_path):
    keys = {"optimizer": "adamw", "method": None, "batch_size": 2, "per_pass_batch_size": 2}
    run = LocalRun(*opened(tmp_path, ROWS[:1], TASK, **keys))
    next(run.steps())
    texts = run.task.objective.completions
    assert texts[:8] != texts[8:]


@pytest.mark.slow
def test_spsa_trains_on_a_step_with_repeats(tmp_path):
    run = LocalRun(*opened(tmp_path, ROWS[:1], SPSA_TASK, directions=1, per_direction_batch_size=2))
    next(run.steps())
    assert len(set(run.task.objective.completions[-4:])) == 4
