"""A teacher: the gradient is that of plain torch, and it is an input of the run as the model is."""

import json
import math
import shutil

import pytest
import torch
from transformers import AutoModelForCausalLM

from launch.inputs import local_files
from tests.support.paths import MODEL
from tests.support.policy_gradient import distance, gradient, plain_gradient, samples_of, start_with_rewards
from tests.support.reward_tasks import JUDGES, TASK, run_file
from zoray.data.tasks.reward import prompt_tokens
from zoray.errors import ConfigError, ModelError
from zoray.model.weights.source import pin_revision
from zoray.run_file.load import load
from zoray.schema.fixed import fixed_keys
from zoray.step.loading.memory_plan import needs, shapes_of
from zoray.step.rollouts.episodes import Episode, EpisodeBatch
from zoray.step.rollouts.groups import with_samples
from zoray.step.rollouts.statistics import CompletionSums, step_columns
from zoray.user_code.functions import SOURCE

ALONE = {"reward": None}


@pytest.fixture(scope="module")
def teacher(tmp_path_factory):
    """The tiny model, with other weights in its last norm."""
    folder = shutil.copytree(MODEL, tmp_path_factory.mktemp("teacher") / "teacher")
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    norm = [weight for weight in model.parameters() if weight.dim() == 1][-1]
    norm.data += torch.randn(len(norm), generator=torch.Generator().manual_seed(0)) / 2
    model.save_pretrained(folder)
    return folder


def logprobs(model, prompt, tokens, temperature=1.0):
    logits = model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1]
    return (logits / temperature).log_softmax(1)[range(len(tokens)), tokens]


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "temperature"), [(ALONE, 1.0), ({}, 0.5), (ALONE | {"judge": f"{JUDGES}:longer"}, 1.0)]
)
def test_each_tokens_advantage_is_the_teachers_log_probability_less_its_own(task, temperature, teacher, tmp_path):
    run = start_with_rewards(tmp_path, task | {"stop": ["."]}, teacher=str(teacher), temperature=temperature)
    next(run.steps())
    run.task.objective.take_statistics()
    prompts = run.task.batch([0, 3])
    rollouts = samples_of(run, 1, prompts)
    plain = AutoModelForCausalLM.from_pretrained(teacher)
    rewards = torch.tensor(rollouts.rewards).view(2, 8)
    advantages = torch.zeros(16) if task == ALONE else (rewards - rewards.mean(1, keepdim=True)).flatten()
    rows = zip(
        prompt_tokens(with_samples(prompts, 8, 0, 1)), run.task.objective.scoring.latest, advantages, strict=True
    )
    total = 0
    means = []
    for prompt, completion, advantage in rows:
        own, theirs = (logprobs(model, prompt, completion.tokens, temperature) for model in (run.model, plain))
        total -= ((advantage + theirs - own).detach() * own).sum()
        means.append(float((theirs - own).detach().mean()))
    assert distance(gradient(run, rollouts)[1], plain_gradient(run, run.model, total)) < 1e-4
    columns = step_columns([CompletionSums.of(run.task.objective.take_statistics())], run.config.reward_names)
    assert columns["reward/teacher"] == pytest.approx(sum(means) / 16, abs=1e-4) and not columns["no_signal_share"]
    assert (rollouts.rewards == pytest.approx(means, abs=1e-4)) == (task == ALONE)


@pytest.mark.slow
def test_only_the_generated_tokens_of_an_episode_get_an_advantage(teacher, tmp_path):
    run = start_with_rewards(tmp_path, ALONE, teacher=str(teacher))
    run.worker.recipe.source.start(run.replica)
    played = Episode([8, 9], tokens=[5, 6, 7], mask=[True, False, True], logprobs=[-1.0, 0.0, -2.0])
    _, none = run.task.objective.scoring.of_groups([played, Episode([8], failure="a tool hangs")], 2)
    first, _, last = logprobs(AutoModelForCausalLM.from_pretrained(teacher), [8, 9], [5, 6, 7]).tolist()
    assert played.by_token == pytest.approx([first + 1, 0, last + 2], abs=1e-4) and math.isnan(none)


@pytest.mark.slow
def test_a_lost_episode_keeps_its_place_in_the_groups_for_subspace_bases(teacher, tmp_path, monkeypatch):
    run = start_with_rewards(tmp_path, ALONE, teacher=str(teacher))
    next(run.steps())
    ((_, whole),) = run.task.sample_completions(run.model, [0, 1], 8)

    def lose_the_first(played):
        played.episodes[0].failure = "a tool hangs"
        return played.episodes

    monkeypatch.setattr(EpisodeBatch, "finish", lose_the_first)
    ((_, weights),) = run.task.sample_completions(run.model, [0, 1], 8)
    assert weights[0] == pytest.approx(0, abs=1e-9) and weights[1:4].all()
    assert torch.allclose(weights[4:] / weights[4], whole[4:] / whole[4], atol=1e-3)


@pytest.mark.slow
def test_the_held_out_loss_is_the_kl_of_sampled_tokens(teacher, tmp_path):
    run = start_with_rewards(tmp_path, ALONE, teacher=str(teacher))
    batch = run.batches.of_evaluation(0)
    loss = run.worker.evaluate(batch).loss
    models = run.model, AutoModelForCausalLM.from_pretrained(teacher)
    ratios = []
    for prompt, completion in zip(prompt_tokens(batch), run.task.objective.scoring.latest, strict=True):
        own, theirs = (logprobs(model, prompt, completion.tokens).detach() for model in models)
        ratios.append(float((own - theirs).mean()))
    assert loss == pytest.approx(sum(ratios) / len(ratios), abs=1e-3)
    assert run.evaluate().loss == pytest.approx(loss, abs=1e-3)  # as `zoray eval` does it


@pytest.mark.slow
def test_the_model_itself_has_nothing_to_teach(tmp_path):
    assert start_with_rewards(tmp_path, ALONE, teacher=str(MODEL)).evaluate().loss == pytest.approx(0, abs=1e-4)


def test_another_vocabulary_is_refused(teacher, tmp_path):
    other = shutil.copytree(teacher, tmp_path / "other")
    tokenizer = json.loads((other / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    (other / "tokenizer.json").write_text(json.dumps(tokenizer))
    with pytest.raises(ModelError, match="another vocabulary") as error:
        start_with_rewards(tmp_path, ALONE, teacher=str(other))
    assert error.value.where == "teacher"


@pytest.mark.slow
def test_the_ledger_knows_the_teacher_by_its_weights(teacher, tmp_path):
    moved = shutil.copytree(teacher, tmp_path / "moved")
    runs = [start_with_rewards(tmp_path, ALONE, teacher=str(folder)) for folder in (teacher, moved, MODEL)]
    same, also_same, other = (run.task.objective.identity.partition(SOURCE)[0] for run in runs)
    assert same == also_same != other and fixed_keys(runs[0].config) == fixed_keys(runs[1].config)


def test_a_teacher_alone_makes_a_run_and_is_one_of_its_files(teacher, tmp_path):
    shutil.copytree(teacher, tmp_path / "large")
    path = run_file(tmp_path, "teacher: large")
    config = load(path)
    assert (config.task.kind, config.optimizer, config.loss) == ("reward", "adamw", "policy_gradient")
    assert str(tmp_path / "large") in config.files and local_files(config, str(path))["large"] == tmp_path / "large"
    without = load(path, ["teacher=null", f"task.reward={TASK['reward']}", "optimizer=adamw"])

    shapes = shapes_of(config.model_keys)
    assert needs(config, shapes).host["teacher"] == needs(without, shapes).host["weights"]


def test_a_teacher_of_the_hub_is_pinned(tmp_path, monkeypatch):
    monkeypatch.setattr("zoray.model.weights.source._ask_hub", lambda *_, **__: "a" * 40)
    monkeypatch.setattr("zoray.model.weights.source.model_file", lambda *_: None)
    monkeypatch.setattr("zoray.model.weights.source._confirmed", set())
    config = pin_revision(load(run_file(tmp_path, "teacher: some/teacher", "learning_rate: 0.01")))
    assert (config.revision, config.teacher_keys.revision) == (None, "a" * 40)


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        (["method=evolution"], "needs a backward pass"),
        (["task={kind: causal_lm, train: prompts.jsonl, text_column: prompt}"], "scores the run's own samples"),
        (["temperature=0", "num_generations=1"], "scores sampled tokens"),
        (["num_generations=1", f"task.judge={JUDGES}:longer"], "compares the completions"),
        (["scale_rewards=batch"], "the teacher's term"),
        (["teacher=null", f"task.judge={JUDGES}:longer"], "but teacher is not"),
        (["teacher=./missing"], "where: teacher"),
    ],
)
def test_what_does_not_fit_a_teacher_is_refused(overrides, words, teacher, tmp_path):
    path = run_file(tmp_path, f"teacher: {teacher}", "teacher_revision: main")
    with pytest.raises((ConfigError, ModelError), match=words):
        pin_revision(load(path, overrides))
