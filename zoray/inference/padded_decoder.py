"""Generation by transformers' own loop, in padded batches, for any model and with all its settings.

That loop cannot take in a row, or drop one. So it is ended from time to time, and the next batch reads its rows again.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from zoray.inference.generation import Generation, advance
from zoray.inference.network import Network
from zoray.model.forward.packing import differ_by_rounding
from zoray.model.weights.quiet import quiet
from zoray.model.weights.seq2seq import generate

_ROWS = 32
_TOKENS = 8192
"""Most rows of a batch, and most tokens that it begins with."""

_LOOKAHEAD = 256
"""Waiting rows among which those of like length are chosen."""

TURN_TOKENS = 16
"""Least tokens that a batch generates before it gives way. A batch of longer completions gets up to eight turns."""


class PaddedDecoder:
    """Generates for any rows. Its methods run within `network.running()`.

    Args:
        padding: Id of the pad token.
        settings: Arguments of `generate` that undo what the base model sets, and the run does not use.
    """

    def __init__(self, network: Network, padding: int, settings: Mapping[str, Any]) -> None:
        self._network = network
        self._padding = padding
        # `advance` chooses the tokens and the end. BART's forced end would make a completion that is cut look whole.
        plain = {"do_sample": False, "num_beams": 1, "num_return_sequences": 1, "repetition_penalty": 1.0}
        self._settings = {**settings, **plain, "forced_eos_token_id": None, "use_cache": True, "pad_token_id": padding}
        self.waiting = deque[Generation]()

    @property
    def generations(self) -> list[Generation]:
        """Return those that have not ended."""
        return [generation for generation in self.waiting if generation.ending is None]

    def step(self, is_wanted: Callable[[int], bool]) -> None:
        """Generate for one batch.

        Args:
            is_wanted: Function that says whether others wait, given the number of the batch's rows that go on.
        """
        batch = self._next_batch()
        if not batch:
            return
        turn = min(max(TURN_TOKENS, *(len(generation.tokens) for generation in batch)), 8 * TURN_TOKENS)
        generated = 0

        def choose(_: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
            return _leaving(logits, advance(batch, logits, self._network.agreed))

        def has_ended(tokens: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
            nonlocal generated
            generated += 1
            going_on = sum(generation.ending is None for generation in batch)
            gives_way = generated >= turn and (4 * going_on <= len(batch) or is_wanted(going_on))
            return torch.full((len(batch),), not going_on or gives_way, device=tokens.device)

        # No row may go beyond the context, also after its end. A batch of long rows is made anew, with fewer.
        longest = max(map(self._decoded_length, batch))
        tokens = min(max(256, longest), self._network.context - longest)
        rows = [one.prompt if self._network.is_seq2seq else [*one.prompt, *one.tokens] for one in batch]
        settings: dict[str, Any] = {"logits_processor": [choose], "stopping_criteria": [has_ended]}
        if self._network.is_seq2seq and batch[0].tokens:  # transformers puts the start token before them
            settings["decoder_input_ids"] = self._with_start([generation.tokens for generation in batch])
        self._generate(rows, max_new_tokens=tokens, **settings)
        self.waiting = deque([*(one for one in self.waiting if one not in batch), *batch])

    def _next_batch(self) -> list[Generation]:
        """Return the row that has waited longest, with others of like length."""
        self.waiting = deque(self.generations)
        if not self.waiting:
            return []
        first, *others = list(self.waiting)[:_LOOKAHEAD]
        if self._network.is_seq2seq:
            others = [other for other in others if len(other.tokens) == len(first.tokens)]
        elif others and not self._takes_batches:
            others = []
        batch = [first]
        for other in sorted(others, key=lambda other: abs(other.length - first.length))[: _ROWS - 1]:
            if (len(batch) + 1) * max(generation.length for generation in (*batch, other)) <= _TOKENS:
                batch.append(other)
        return batch

    def _decoded_length(self, generation: Generation) -> int:
        return 1 + len(generation.tokens) if self._network.is_seq2seq else generation.length

    def _with_start(self, rows: Sequence[Sequence[int]]) -> torch.Tensor:
        settings = self._network.model.generation_config
        start = settings.bos_token_id if settings.decoder_start_token_id is None else settings.decoder_start_token_id
        return torch.tensor([[start, *row] for row in rows], device=self._network.device)

    @cached_property
    def _takes_batches(self) -> bool:
        """Return whether a row gets the logits in a padded batch that it gets alone. In RWKV, it does not."""
        logits = []
        sample = self._network.sample

        def note(_: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
            logits.append(scores[0].nan_to_num(0.0, 0.0, 0.0))
            return _leaving(scores, sample[:1] * len(scores))

        for rows in ([sample], [sample, sample * 2]):
            self._generate(rows, max_new_tokens=2, eos_token_id=None, logits_processor=[note])
        return self._network.agreed(differ_by_rounding(logits[-1], logits[1], self._network.model.dtype))

    def _generate(self, rows: Sequence[Sequence[int]], **settings: Any) -> None:
        device = self._network.device
        ids = pad_sequence([torch.tensor(row) for row in rows], True, self._padding, "left").to(device)
        mask = pad_sequence([torch.ones(len(row), dtype=torch.int64) for row in rows], True, 0, "left").to(device)
        with quiet():
            generate(self._network.model, ids, mask, **self._settings, **settings)


def _leaving(logits: torch.Tensor, tokens: Sequence[int]) -> torch.Tensor:
    """Return logits that leave each row one token to choose."""
    return torch.full_like(logits, -math.inf).scatter_(1, torch.tensor(tokens, device=logits.device)[:, None], 0.0)
