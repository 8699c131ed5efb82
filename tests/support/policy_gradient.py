"""Runs with policy gradients, and their gradient beside that of plain torch."""

import torch

from tests.support.local_run import LocalRun
from tests.support.prompts import opened
from tests.support.reward_tasks import ROWS, TASK

TURNS = "{% for m in messages %}{{ m.role }}: BODY{{ eos_token }}{% endfor %}"
ASK = "{% if add_generation_prompt %}assistant:{% endif %}"
PLAIN = TURNS.replace("BODY", "{{ m.content }}") + ASK
GAME = {
    "kind": "reward",
    "environment": "tests.support.episode_functions:Game",
    "max_turns": 3,
    "max_new_tokens": 6,
    "max_length": 128,
    "stop": ["e"],
    "chat_template": PLAIN,
}


def start_with_rewards(folder, task=(), **keys):
    return LocalRun(
        *opened(
            folder,
            ROWS,
            {**TASK, **dict(task)},
            **{"optimizer": "adamw", "method": None, "learning_rate": 3e-3, **keys},
        )
    )


def samples_of(run, step, batch):
    recipe = run.worker.recipe
    recipe.estimator.set_up(run.replica.prepared_runner)
    return recipe.source.samples(run.replica, step, batch)


def gradient(run, samples):
    """Return the loss of a pass's samples, and its gradient."""
    estimator = run.worker.recipe.estimator
    runner = estimator.set_up(run.replica.prepared_runner)
    with runner.recording(0, torch.device("cpu"), estimator.ranks, True) as (forward, taps):
        loss = estimator.loss.compute(forward, samples)
        taps.backward(loss.total)
    return loss, taps.sketches


def plain_gradient(run, model, total):
    named = dict(model.named_parameters())
    parts = torch.autograd.grad(total, [named[spec.name] for spec in run.replica.layout.specs])
    return torch.cat([part.flatten() for part in parts])


def distance(one, other):
    return float((one - other).norm() / other.norm())


def start_with_episodes(folder, task=(), **keys):
    keys = {"optimizer": "adamw", "method": None, "learning_rate": 3e-3, **keys}
    return LocalRun(*opened(folder, ROWS, {**GAME, **dict(task)}, **keys))
