"""Samples completions from a replica's own weights, with a shared prefix computed once where the model allows it."""

from __future__ import annotations

from zoray._core.forward.batch import Batch
from zoray._core.forward.packing import can_pack_length
from zoray._core.forward.prefix_tree import PrefixTree
from zoray._core.replica import Replica
from zoray._core.rollouts.generator import Completion, Generator, draw_tokens
from zoray._core.rollouts.rewards import Rewarded


def prompt_tokens(batch: Batch) -> list[list[int]]:
    """Return each row's prompt without padding."""
    return [ids[mask.bool()].tolist() for ids, mask in zip(batch["prompt_ids"], batch["prompt_mask"], strict=True)]


def sample(replica: Replica, scorer: Rewarded, batch: Batch, temperature: float) -> list[Completion]:
    """Return a completion for each row. Temperature 0 is greedy decoding."""
    generator = scorer.generator
    if scorer.sampler is not None:
        return scorer.sampler(replica.model, generator, batch, temperature)
    sketcher = replica.prepared_sketcher
    longest = batch["prompt_ids"].shape[1] + generator.max_new_tokens
    is_too_long = not can_pack_length(replica.model, longest, longest * len(batch["prompt_ids"]))
    with sketcher.inference():
        if not sketcher.packed or replica.memory.total(int(is_too_long)):
            return generator.complete(replica.model, batch, temperature)
        return _in_a_tree(replica, generator, batch, temperature)


def _in_a_tree(replica: Replica, generator: Generator, batch: Batch, temperature: float) -> list[Completion]:
    """Compute what rows share once, and nothing for a row that has ended."""
    model = replica.model
    seeds = batch["draws"].tolist()
    end_tokens = generator.end_tokens_of(model)
    tokens: list[list[int]] = [[] for _ in seeds]
    logprobs: list[list[float]] = [[] for _ in seeds]
    tree = PrefixTree(replica.prepared_sketcher.device, keeps_keys=True)
    unread = dict(enumerate(prompt_tokens(batch)))
    for position in range(generator.max_new_tokens):
        # The processes of a sharded replica gather weights from each other, so each goes on until all have ended.
        if not replica.memory.total(len(unread)):
            break
        if not unread:
            model(input_ids=batch["input_ids"][:1, :1], use_cache=False)
            continue
        logits, which = tree.next_logits(model, unread)
        drawn, chances = draw_tokens(logits, which, temperature, [seeds[row] for row in unread], position)
        for row, token, logprob in zip(unread, drawn.tolist(), chances.tolist(), strict=True):
            tokens[row].append(token)
            logprobs[row].append(logprob)
        unread = {row: tokens[row][-1:] for row in unread if not generator.has_ended(tokens[row], end_tokens)}
    return [generator.completion(*row, end_tokens) for row in zip(tokens, logprobs, strict=True)]
