"""Samples completions from a replica's own weights, for a policy gradient."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from zoray.data.generator import Generator, _Completion, _draw
from zoray.forward._packing import _fits
from zoray.forward._prefix_tree import PrefixTree
from zoray.forward.batch import Batch, batch_device
from zoray.memory.base import WeightStore
from zoray.replica import Replica


def with_samples(prompts: Batch, samples: int, run_seed: int, step: int) -> Batch:
    """Return each row `samples` times, with a seed that follows from the run, the step, the prompt and the sample.

    A prompt that the step has had before goes on with the next seeds of its sequence.
    """
    examples = prompts["examples"].tolist()
    repeats = prompts["_repeats"].tolist() if "_repeats" in prompts else [0] * len(examples)
    rows = {name: tensor.repeat_interleave(samples, 0) for name, tensor in prompts.items()}
    seeds = [
        np.random.default_rng((run_seed, step, example)).integers(2**62, size=(repeat + 1) * samples)[-samples:]
        for example, repeat in zip(examples, repeats, strict=True)
    ]
    return rows | {"draws": torch.from_numpy(np.concatenate(seeds))}


def prompt_tokens(batch: Batch) -> list[list[int]]:
    """Return each row's prompt without padding."""
    return [ids[mask.bool()].tolist() for ids, mask in zip(batch["prompt_ids"], batch["prompt_mask"], strict=True)]


def sample(replica: Replica, generator: Generator, batch: Batch, temperature: float) -> list[_Completion]:
    """Return a completion for each row. Temperature 0 is greedy decoding."""
    if replica._sampler is not None:
        completions: list[_Completion] = replica._sampler(replica.model, generator, batch, temperature)
        return completions
    sketcher = replica.sketcher(batch)
    longest = batch["prompt_ids"].shape[1] + generator._max_new_tokens
    is_too_long = not _fits(replica.model, longest, longest * len(batch["prompt_ids"]))
    with sketcher._inference():
        if not sketcher.packed or replica.memory.total(int(is_too_long)):
            return generator._complete(replica.model, batch, temperature)
        return _in_a_tree(replica.model, replica.memory, generator, batch, temperature)


def _in_a_tree(
    model: Any, memory: WeightStore, generator: Generator, batch: Batch, temperature: float
) -> list[_Completion]:
    """Compute what rows share once, and nothing for a row that has ended."""
    seeds = batch["draws"].tolist()
    end_tokens = generator._end_tokens(model)
    tokens: list[list[int]] = [[] for _ in seeds]
    logprobs: list[list[float]] = [[] for _ in seeds]
    tree = PrefixTree(batch_device(batch), keeps_keys=True)
    unread = dict(enumerate(prompt_tokens(batch)))
    for position in range(generator._max_new_tokens):
        # The processes of a sharded replica gather weights from each other, so each goes on until all have ended.
        if not memory.total(len(unread)):
            break
        if not unread:
            model(input_ids=batch["input_ids"][:1, :1], use_cache=False)
            continue
        logits, which = tree.next_logits(model, unread)
        drawn, chances = _draw(logits, which, temperature, [seeds[row] for row in unread], position)
        for row, token, logprob in zip(unread, drawn.tolist(), chances.tolist(), strict=True):
            tokens[row].append(token)
            logprobs[row].append(logprob)
        unread = {row: tokens[row][-1:] for row in unread if not generator._has_ended(tokens[row], end_tokens)}
    return [generator._completion(*row, end_tokens) for row in zip(tokens, logprobs, strict=True)]
