"""`teacher`: on-policy distillation. A token's advantage is the teacher's log-probability minus the student's.

At each position, that gives an unbiased gradient of KL(student || teacher), the reverse KL.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

import torch

from zoray.data.tasks.reward import Reward
from zoray.errors import ModelError
from zoray.generation.self_check import follows_trees
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.packing import PackedLoss
from zoray.model.forward.self_check.loss import find_loss
from zoray.model.weights.checkpoint import align, load_checkpoint
from zoray.model.weights.checks import check_lengths
from zoray.model.weights.quiet import quiet
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.model.weights.source import about_teacher, digest_of_weights, load_tokenizer, read_config
from zoray.schema import RunConfig
from zoray.schema.replica_keys import ModelKeys
from zoray.shards.arrival import loading_to_device
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.groups import backward_tokens, trained_rows
from zoray.step.rollouts.scorer import Group, Scorer
from zoray.system.devices import best_dtype
from zoray.user_code.rewards import Result

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_log = logging.getLogger(__name__)

_TRIAL_TEXT = "The quick brown fox jumps over the lazy dog."
"""The text of the teacher's self-check. It does not come from the data, so all replicas get the same result."""

_NOT_FINITE = "a log-probability of the teacher or the student is not finite"

_SAME_FAMILY = "Name a teacher of the student's family: it must read the student's tokens."


class Teacher(Scorer):
    """A frozen model that gives log-probabilities to the student's tokens. It is loaded by `start`.

    Args:
        student: The keys of the run's own model.
        task: The student's task, for its tokenizer and its temperature.

    Raises:
        ModelError: There is no such model, or it has another vocabulary.
    """

    name = "teacher"
    is_dense = True

    def __init__(self, keys: ModelKeys, student: ModelKeys, task: Reward) -> None:
        self._keys = keys
        self._tokenizer = task.tokenizer
        self._temperature = task.settings.temperature
        self._loaded: tuple[ModelLoss, torch.device] | None = None
        with about_teacher():
            if is_seq2seq(keys) or is_seq2seq(student):
                raise ModelError("Distillation needs two decoder-only models.", advice=_SAME_FAMILY)
            _require_vocabulary(keys, student, task.tokenizer)

    @classmethod
    def of(cls, config: RunConfig, task: Reward) -> list[Self]:
        return [cls(config.teacher_keys, config.model_keys, task)] if config.teacher_keys else []

    @cached_property
    def identity(self) -> str:
        """Return a digest of the teacher's weights. A reward function may be edited during a run, but they may not."""
        with about_teacher():
            return f"teacher {digest_of_weights(self._keys):016x}"

    def start(self, device: torch.device) -> None:
        if self._loaded is None:
            with about_teacher(), torch.no_grad():
                self._loaded = self._load(device), device

    def score(self, groups: Sequence[Group]) -> list[Result]:
        """Set each episode's `by_token` to log p_teacher - log p_student for each token.

        Return each episode's mean over its generated tokens, which estimates -KL(student || teacher).
        """
        assert self._loaded is not None
        losses, device = self._loaded
        episodes = [episode for group in groups for episode in group]
        logprobs = {}
        for part in _parts(list({_tokens_of(episode): episode for episode in episodes}.values())):
            with torch.no_grad():
                costs = losses(trained_rows(part, self._temperature, device).batch).by_token.cpu()
            for episode, row in zip(part, costs, strict=True):
                logprobs[_tokens_of(episode)] = (-row[len(episode.prompt) : episode.length]).tolist()
        means = []
        for episode in episodes:
            pairs = zip(logprobs[_tokens_of(episode)], episode.logprobs, strict=True)
            episode.by_token = [theirs - own for theirs, own in pairs]
            means.append(sum(episode.by_token) / max(1, sum(episode.mask)))
        return [mean if math.isfinite(mean) else _NOT_FINITE for mean in means]

    def _load(self, device: torch.device) -> ModelLoss:
        """Load the teacher, and return its loss function. If the model allows it, a shared prompt runs only once."""
        keys = self._keys
        if keys.dtype == "auto":
            keys = replace(keys, dtype=best_dtype(needs_16_bits=keys.task.engine_name != "transformers"))
        with quiet(), loading_to_device(device):
            checkpoint = load_checkpoint(keys)
        for note in checkpoint.notes:
            _log.warning("teacher: %s", note)
        model = checkpoint.model.requires_grad_(False).eval()
        check_lengths(keys, model)
        align(model)
        model.to(device)
        tokens = torch.tensor([self._tokenizer(_TRIAL_TEXT)["input_ids"]], device=device)
        batch = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "labels": tokens}
        losses = find_loss(model, batch)
        return PackedLoss.of(losses, shares=True) if losses.shifted and follows_trees(model, batch) else losses


def _require_vocabulary(keys: ModelKeys, student: ModelKeys, tokenizer: PreTrainedTokenizerBase) -> None:
    """Refuse a teacher that gives another id to any of the student's tokens. Its embedding may have more rows."""
    own = tokenizer.get_vocab()
    theirs = load_tokenizer(keys).get_vocab()
    if different := sorted((index, token) for token, index in own.items() if theirs.get(token) != index):
        index, token = different[0]
        what = (
            f"{keys.model} has another vocabulary than {student.model}: it does not have {len(different):,} of the "
            f"student's {len(own):,} tokens under the same id, such as {token!r} with the id {index}."
        )
        raise ModelError(what, advice=_SAME_FAMILY)
    sizes = [_vocabulary_size(read_config(each)) for each in (keys, student)]
    if 0 < sizes[0] < sizes[1]:
        what = f"{keys.model} has embeddings for {sizes[0]:,} tokens, and {student.model} samples from {sizes[1]:,}."
        raise ModelError(what, advice=_SAME_FAMILY)


def _vocabulary_size(settings: dict[str, Any]) -> int:
    return int((settings.get("text_config") or settings).get("vocab_size", 0))


def _tokens_of(episode: Episode) -> tuple[tuple[int, ...], ...]:
    return tuple(episode.prompt), tuple(episode.tokens), tuple(episode.mask)


def _parts(episodes: Sequence[Episode]) -> Iterator[Sequence[Episode]]:
    """Split episodes into batches, each with at most as many tokens as a backward pass."""
    longest = max((episode.length for episode in episodes), default=1)
    rows = backward_tokens(longest) // longest
    return (episodes[first : first + rows] for first in range(0, len(episodes), rows))
