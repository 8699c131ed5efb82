"""Episodes that a model samples: the cache and the gradient are those of plain torch."""

import json
import logging
import pickle
import shutil

import pytest
import torch

from actors.protocol.messages import Item
from actors.protocol.wire import decode_reply, encode_request
from actors.replica.actor import ReplicaActor
from tests.support.paths import MODEL
from tests.support.policy_gradient import (
    ASK,
    GAME,
    TURNS,
    distance,
    gradient,
    plain_gradient,
    samples_of,
    start_with_episodes,
)
from tests.support.prompts import TOKENIZER
from tests.support.reward_tasks import ROWS
from tests.support.tiny_models import make_model
from zoray.schema import RunConfig
from zoray.step.records import Kind
from zoray.step.rollouts.groups import with_samples
from zoray.step.rollouts.statistics import CompletionSums

pytestmark = pytest.mark.slow

REWRITING = TURNS.replace("BODY", "{{ m.content if m.role == 'user' or loop.last else m.content.split()[-1] }}") + ASK


def llama(folder, kind="llama", **sizes):
    """Return a model whose heads share keys, with the tokenizer of the trained one."""
    model = make_model(kind, folder, vocab_size=len(TOKENIZER), max_position_embeddings=256, **sizes)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(MODEL / name, model)
    return str(model)


@pytest.mark.every(3)
@pytest.mark.parametrize("case", ["rewriting", "shared keys, merged", "window"])
def test_the_gradient_is_that_of_the_generated_tokens_in_plain_torch(case, tmp_path):
    if case == "window":  # such a model uses the cache of transformers
        run = start_with_episodes(tmp_path, model=llama(tmp_path, "mistral", sliding_window=8))
    elif case == "shared keys, merged":
        run = start_with_episodes(
            tmp_path, {"max_new_tokens": 24, "stop": ["s"], "max_length": 200}, model=llama(tmp_path)
        )
    else:
        run = start_with_episodes(tmp_path, {"chat_template": REWRITING})
    next(run.steps())
    rollouts = samples_of(run, 1, run.task.batch([0, 3]))
    episodes = run.task.objective.scoring.latest
    assert run.header["packed"] and {episode.sums.turns for episode in episodes} == {1, 2, 3}
    rewards = torch.tensor([episode.environment_reward for episode in episodes], dtype=torch.float64).view(2, 8)
    total = 0
    for episode, advantage in zip(episodes, (rewards - rewards.mean(1, keepdim=True)).flatten(), strict=True):
        logits = run.model(torch.tensor([episode.prompt + episode.tokens])).logits[0, len(episode.prompt) - 1 : -1]
        logprobs = logits.log_softmax(1)[range(len(logits)), episode.tokens] * torch.tensor(episode.mask)
        assert logprobs.tolist() == pytest.approx(episode.logprobs, abs=1e-3)
        total -= advantage * logprobs.sum()
    _, ours = gradient(run, rollouts)
    assert distance(ours, plain_gradient(run, run.model, total)) < 1e-4


def test_no_token_is_read_twice_and_equal_episodes_are_those_of_transformers(tmp_path):
    run = start_with_episodes(tmp_path)
    next(run.steps())
    player = run.task.objective.player
    rows = with_samples(run.task.batch([0, 3]), 8, 0, 1)
    read = []
    run.model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: read.append(inputs[0].numel()))
    for temperature in (1.0, 0.0):  # greedy episodes of one prompt are often equal
        read.clear()
        episodes = player.with_replica(run.replica, rows, temperature)
        prompts = {tuple(episode.prompt) for episode in episodes}
        shared = sum(len(prompt) - 1 for prompt in prompts)  # each episode begins with its prompt's last token
        assert sum(read) <= shared + sum(len(episode.tokens) for episode in episodes)
        plain = player.with_model(run.model, rows, temperature)
        assert [episode.tokens for episode in episodes] == [episode.tokens for episode in plain]


def test_subspace_adapters_get_their_bases_from_the_generated_tokens(tmp_path):
    run = start_with_episodes(tmp_path)
    ((batch, weights),) = run.task.sample_completions(run.model, [0, 1], 8)
    assert weights.any()
    for labels, episode in zip(batch["labels"], run.task.objective.scoring.latest, strict=True):
        assert labels[labels >= 0].tolist() == torch.tensor(episode.tokens)[episode.mask].tolist()


def test_at_a_site_no_text_of_an_episode_leaves(tmp_path):
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    task = {**GAME, "environment": "tests.support.episode_functions:Fickle"}
    keys = {"model": str(MODEL), "task": task, "sites": {"a": {"train": str(tmp_path / "a.jsonl")}}}
    config = RunConfig.model_validate({**keys, "max_steps": 2, "optimizer": "adamw", "learning_rate": 1e-3})
    actor = ReplicaActor()
    try:
        actor.load("r0", config.at_site("a"), str(tmp_path))
        reply = actor.handshake(actor.make_trainable_file())
        actor.join(reply.header, bytes(32), {})
        item = Item(Kind.PASS, 0)
        outcome = decode_reply("r0", item, actor.work(encode_request(item, b"")))
        sent = pickle.dumps((reply, outcome, actor.report()))
    finally:
        logging.getLogger("zoray").removeHandler(actor._warnings)
    assert CompletionSums.of(outcome.payload.statistics).episodes.tool_errors
    assert b"a secret" in (tmp_path / "cache/logs/replicas.log").read_bytes()
    texts = [
        message["content"] for episode in actor.loaded.task.objective.scoring.latest for message in episode.messages
    ]
    assert not [text for text in ("a secret", *texts) if len(text) > 7 and text.encode() in sent]
