"""The episodes of a group have one task, and other groups have others."""

from contextlib import nullcontext

import pytest

from tests.support.episodes import task_of
from zoray.step.rollouts.groups import with_samples

pytestmark = pytest.mark.slow

FUNCTIONS = "tests.support.thinking_functions"


def played(task, step, samples=3, rows=(0, 1)):
    generator = task.objective.generator

    def turns(contexts):
        tokens = {row: generator.token_ids([f"{row}<|end|>"])[0] for row in contexts}
        yield {row: generator.completion(ids, [], generator.end_tokens) for row, ids in tokens.items()}

    batch = with_samples(task.batch(rows), samples, 0, step)
    return task.objective.player.play(batch, nullcontext(turns), str(step))


def task_with(folder, environment, **keys):
    return task_of(folder, [{"prompt": "Go."}] * 2, environment=f"{FUNCTIONS}:{environment}", max_turns=2, **keys)


def tasks_of(task, step):
    observations = [episode.observation for episode in played(task, step)]
    (first,), (second,) = set(observations[:3]), set(observations[3:])
    return first, second


@pytest.mark.every(2)
@pytest.mark.parametrize("environment", ["Global", "Seeded", "Nested", "Gymnasium"])
def test_a_drawn_task_depends_on_the_row_and_the_step_alone(environment, tmp_path, caplog):
    task = task_with(tmp_path, environment)
    first = tasks_of(task, 0)
    assert len({*first, *tasks_of(task, 1)}) == 4 and tasks_of(task, 0) == first
    assert len({episode.environment_reward for episode in played(task, 0)}) == 6  # the ids
    assert not caplog.records


def test_a_task_that_is_drawn_from_a_set_is_the_same_in_each_replica(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (tmp_path / "letters.py").write_text(
        "class Letters:\n"
        "    def reset(self, **row): return ''.join(set('abcdefghijklmnop'))\n"
        "    def get_reward(self): return 0\n"
    )
    keys = {"environment": "letters:Letters", "functions_dir": str(tmp_path)}
    first, second = (played(task_of(tmp_path, **keys), 0, 1, [0])[0].observation for _ in range(2))
    assert first == second and len(first) == 16


def test_each_group_has_its_own_count_also_after_a_smaller_batch(tmp_path, caplog):
    task = task_with(tmp_path, "Counting")
    first = tasks_of(task, 0)
    played(task, 5, samples=1)
    assert len({*first, *tasks_of(task, 1), *tasks_of(task, 2)}) == 6
    assert len(caplog.records) == 1 and "counter" in caplog.text


def test_constant_rules_are_not_taken_for_a_counter(tmp_path, caplog):
    task = task_with(tmp_path, "Constant")
    for step in range(3):
        episodes = played(task, step)
    assert episodes[0].messages[1]["content"] == "3" and not caplog.records


def test_tasks_that_no_seed_decides_get_one_warning(tmp_path, caplog):
    task = task_with(tmp_path, "Unseeded")
    for step in range(2):
        played(task, step)
    assert len(caplog.records) == 1 and "different prompts" in caplog.text


def test_a_judge_compares_only_episodes_with_one_task(tmp_path):
    task = task_with(tmp_path, "TwoTasks", judge=f"{FUNCTIONS}:same_task")
    episodes = played(task, 0, samples=8, rows=[0])
    assert len({episode.observation for episode in episodes}) == 2
    expected = [
        sum((own.text > other.text) - (own.text < other.text) for other in episodes if other.question == own.question)
        + own.environment_reward
        for own in episodes
    ]
    assert task.objective.scoring.of_groups(episodes, 8) == expected
