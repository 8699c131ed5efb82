"""Policy gradients: the gradient is that of plain torch, and the shortcuts change nothing."""

import copy
import math
from dataclasses import replace

import pytest
import torch
from pydantic import ValidationError

from actors.protocol.messages import Item, Reply
from actors.protocol.wire import decode_reply, encode_reply
from tests.support.policy_gradient import distance, gradient, plain_gradient, samples_of, start_with_rewards
from tests.support.prompts import TOKENIZER
from tests.support.reward_tasks import FUNCTIONS, ROWS, TASK
from zoray.data.tasks.reward import prompt_tokens
from zoray.schema import RunConfig
from zoray.step.records import EncodedGradient, Kind, Step
from zoray.step.rollouts.groups import with_samples
from zoray.step.step import Committer

WITH_KL = {"temperature": 0.5, "beta": 0.5, "scale_rewards": True, "mask_truncated_completions": True}


@pytest.mark.release
@pytest.mark.parametrize("keys", [{}, WITH_KL])
def test_the_gradient_is_that_of_each_sample_alone_in_plain_torch(keys, tmp_path):
    run = start_with_rewards(tmp_path, {"stop": ["."]}, **keys)
    next(run.steps())
    temperature = keys.get("temperature", 1)
    prompts = run.task.batch([0, 3])
    rollouts = samples_of(run, 1, prompts)
    rows = with_samples(prompts, 8, 0, 1)
    completions = run.task.objective.generator.complete(run.model, rows, temperature)
    assert run.header["packed"] and [each.text for each in completions] == run.task.objective.completions
    assert {each.is_cut for each in completions} == {False, True}

    def logprobs(prompt, tokens):
        logits = run.model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1]
        return (logits / temperature).log_softmax(1)[range(len(tokens)), tokens]

    rewards = torch.tensor(rollouts.rewards, dtype=torch.float64).view(2, 8)
    advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4 if keys else 1)
    pairs = [(prompt, each.tokens) for prompt, each in zip(prompt_tokens(rows), completions, strict=True)]
    with run.model.disable_adapter():
        references = [logprobs(*pair) for pair in pairs]
    total = 0
    for pair, completion, advantage, reference in zip(
        pairs, completions, advantages.flatten(), references, strict=True
    ):
        own = logprobs(*pair)
        assert own.tolist() == pytest.approx(completion.logprobs, abs=1e-3)
        if not (keys and completion.is_cut):
            divergence = (reference - own).exp() - (reference - own) - 1
            divergence = divergence * (own - own.detach()).exp()
            total += (keys.get("beta", 0) * divergence - advantage * own).sum()
    loss, ours = gradient(run, rollouts)
    assert distance(ours, plain_gradient(run, run.model, total)) < 1e-4
    assert (loss.targets, loss.reported) == (16, pytest.approx(-rewards.mean()))


@pytest.mark.slow
def test_the_gradient_with_beta_is_trls(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    run = start_with_rewards(tmp_path, {"stop": ["."]}, beta=0.5, learning_rate=0.01)
    next(run.steps())
    prompts = run.task.batch([0, 3])
    rollouts = samples_of(run, 1, prompts)
    rows = with_samples(prompts, 8, 0, 1)
    completions = run.task.objective.player.with_replica(run.replica, rows, 1.0)
    rewards = torch.tensor(rollouts.rewards).view(2, 8)
    inputs = {
        "prompt_ids": rows["prompt_ids"],
        "prompt_mask": rows["prompt_mask"],
        "completion_ids": run.task.pad([torch.tensor(completion.tokens) for completion in completions], 0),
        "completion_mask": run.task.pad([torch.ones(len(completion.tokens)) for completion in completions], 0),
        "advantages": (rewards - rewards.mean(1, keepdim=True)).flatten(),
    }
    tokens = torch.cat([inputs["prompt_ids"], inputs["completion_ids"]], 1)
    mask = torch.cat([inputs["prompt_mask"], inputs["completion_mask"]], 1)
    assert inputs["prompt_mask"].all()
    with torch.no_grad(), run.model.disable_adapter():
        logits = run.model(input_ids=tokens, attention_mask=mask).logits[:, rows["prompt_ids"].shape[1] - 1 : -1]
    inputs["ref_per_token_logps"] = logits.log_softmax(2).gather(2, inputs["completion_ids"][..., None])[..., 0]

    plain = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "report_to": "none"}
    settings = GRPOConfig(str(tmp_path), beta=0.5, loss_type="dr_grpo", max_completion_length=6, **plain)
    data = Dataset.from_list(ROWS)
    model = copy.deepcopy(run.model)
    trainer = GRPOTrainer(model, lambda **_: [], settings, data, processing_class=copy.deepcopy(TOKENIZER))

    def theirs():
        loss = trainer.compute_loss(trainer.model.eval(), inputs)
        return plain_gradient(run, trainer.model, loss) * 16 * 6  # Dr. GRPO divides by samples and the token limit

    ours = gradient(run, rollouts)[1]
    assert distance(ours, theirs()) < 1e-3
    trainer.args.use_bias_correction_kl = not trainer.args.use_bias_correction_kl
    assert distance(ours, theirs()) > 0.05


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    run = start_with_rewards(tmp_path_factory.mktemp("policy"), slope_bits=8, batch_size=3, per_pass_batch_size=1)
    assert run.header["packed"]
    return run


def measure(run, part):
    return run.worker.run_pass(0, part)


def committed(run, results, **of_codec):
    """Return the gradient that a replica finds in the commit of these passes."""
    recipe = run.worker.recipe
    committer = Committer(replace(recipe, codec=replace(recipe.codec, **of_codec)))
    return run.replica.optimizer.gradient(committer.commit(Step(0, learning_rate=1e-3), results).commit)


@pytest.mark.slow
def test_a_prompt_is_read_once_for_sampling_and_once_for_the_gradient(run):
    read = []
    with run.model.get_input_embeddings().register_forward_hook(lambda _, inputs, __: read.append(inputs[0].numel())):
        measure(run, 0)
    prompt = int(run.batches.of_pass(0, 0)[0]["prompt_mask"].sum())
    assert read[0] == prompt - 1 + 8  # each of the eight samples begins with the prompt's last token
    assert read[-1] <= sum(read[:-1]) <= read[0] + 8 * 5
    assert max(read[1:-1]) <= 8


@pytest.mark.slow
def test_samples_depend_on_run_step_and_prompt_and_not_on_the_batch(run, monkeypatch):
    def texts(ids, seed=0, step=0):
        rows = with_samples(run.task.batch(ids), 4, seed, step)
        return [each.text for each in run.task.objective.player.with_replica(run.replica, rows, 1.0)]

    alone = texts([1])
    assert len({*alone, *texts([1], seed=1), *texts([1], step=1)}) == 12
    monkeypatch.setattr("zoray.model.forward.packed_rows._QUERIES", 2)
    assert texts([0, 2, 1])[8:] == alone


@pytest.mark.parametrize(("ratio", "factor"), [(0.5, 0.5), (100, 2)])
def test_another_engines_samples_count_by_a_capped_ratio(run, ratio, factor):
    own = samples_of(run, 0, run.task.batch([0]))
    with run.replica.prepared_runner.inference() as losses_of:
        sampled = -losses_of(own.rows.batch).by_token - math.log(ratio)
    of_another = own._replace(rows=own.rows._replace(sampled=sampled))
    assert distance(gradient(run, of_another)[1], factor * gradient(run, own)[1]) < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("aggregation", ["mean", "median"])
def test_empty_passes_count_as_samples_and_not_as_votes(run, aggregation):
    results = [measure(run, part) for part in range(3)]
    empty = replace(results[0], sketches=EncodedGradient(8, b"", b""), statistics=(8.0, 0.5))
    diluted = committed(run, results + [empty] * 6, aggregation=aggregation)
    assert distance(3 * diluted, committed(run, results, aggregation=aggregation)) < 0.03
    item = Item(Kind.PASS, 0)
    sent = decode_reply("r0", item, encode_reply(Reply("r0", item, empty))).payload
    assert (sent.sketches, sent.statistics, sent.spread) == (empty.sketches, empty.statistics, empty.spread)


@pytest.mark.slow
def test_scale_rewards_batch_divides_by_the_deviation_of_all_passes(run):
    results = [measure(run, part) for part in range(3)]
    rewards = [samples_of(run, 0, *run.batches.of_pass(0, part)).rewards for part in range(3)]
    deviation = float(torch.tensor(rewards).std())
    scaled = replace(run.worker.recipe.estimator.loss, scale_rewards="batch")
    assert distance(committed(run, results, loss=scaled) * deviation, committed(run, results)) < 0.03


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_equal_rewards_cost_no_backward_pass_and_change_no_weight(optimizer, tmp_path, monkeypatch):
    run = start_with_rewards(tmp_path, {"reward": f"{FUNCTIONS}:same"}, optimizer=optimizer)
    assert run.header["sketches"]
    before = run.replica.memory.digest()
    monkeypatch.delattr("zoray.model.backward.taps.Taps.backward")
    commit = next(run.steps())
    assert commit.applied and commit.loss == pytest.approx(-0.1) and run.replica.memory.digest() == before


@pytest.mark.release
@pytest.mark.parametrize(
    "keys",
    [
        {},
        pytest.param({"optimizer": "muon", "learning_rate": 0.01}, marks=pytest.mark.release),
        pytest.param({"quantization": {"bits": 4}}, marks=pytest.mark.release),
    ],
)
def test_the_reward_rises(keys, tmp_path):
    rewards = [-commit.loss for commit in start_with_rewards(tmp_path, max_steps=40, **keys).steps()]
    assert sum(rewards[-4:]) / 4 > sum(rewards[:4]) / 4 + 0.05


def configure(task=(), **keys):
    return RunConfig.model_validate(
        {"model": "m", "max_steps": 1, "task": {**TASK, "train": "t", **dict(task)}, **keys}
    )


def test_the_defaults_and_trls_keys_in_either_place():
    assert configure(method="evolution").task.samples == 1
    for config in (configure(), configure(optimizer="muon")):
        assert (config.loss, config.task.samples, config.task.temperature) == ("policy_gradient", 8, 1)
    keys = {"num_generations": 4, "temperature": 0.7, "beta": 0.1, "scale_rewards": "group"}
    config = configure(optimizer="adamw", **keys)
    assert config.model_dump() == configure(keys, optimizer="adamw").model_dump()
    assert (config.task.samples, config.beta) == (4, 0.1)
    assert RunConfig.model_validate(config.model_dump()).model_dump() == config.model_dump()


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"optimizer": "adamw", "num_generations": 1}, "num_generations"),
        ({"optimizer": "adamw", "temperature": 0}, "temperature 0"),
        ({"optimizer": "adamw", "num_generations": 4, "task": {"samples": 2}}, "4 and 2"),
        ({"optimizer": "adamw", "beta": 0.1, "scale_rewards": "batch"}, "KL"),
        ({"optimizer": "muon", "beta": 0.1}, "adapter"),
        ({"method": "evolution", "beta": 0.1}, "policy_gradient"),
        ({"loss": "likelihood"}, "targets"),
        ({"loss": "dpo"}, "pairs"),
    ],
)
def test_keys_that_do_not_fit_are_refused(keys, named):
    with pytest.raises(ValidationError, match=named):
        configure(**keys)
