"""Generation by transformers' own loop, in padded batches, for any model and with all its settings.

That loop cannot take in a row, or drop one. So it is ended from time to time, and the next batch reads its rows again.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from zoray.generation.completion import Generation
from zoray.generation.forward import uploaded
from zoray.generation.sampler import Agreed, Draws, agree, draw, hand_over
from zoray.generation.settings import ALWAYS_OFF, FORCED_END, OFF_WITH_ENCODER
from zoray.model.forward.packing import differ_by_rounding
from zoray.model.weights.quiet import quiet
from zoray.shards.base import is_partitioned
from zoray.shards.process_group import processes_of

_ROWS = 32
_TOKENS = 8192
"""Most rows of a batch, and most tokens that it begins with."""

_LOOKAHEAD = 256
"""Waiting rows among which those of like length are chosen."""

TURN_TOKENS = 16
"""Least tokens that a batch generates before it gives way. A batch of longer completions gets up to eight turns."""

_PLAIN = {"do_sample": False, "num_return_sequences": 1, "use_cache": True, FORCED_END: None, **ALWAYS_OFF}
"""Our sampler chooses the tokens, and each generation its end."""


@dataclass(frozen=True)
class Padded:
    """Calls a model's `generate`, with or without an encoder.

    Attributes:
        padding: Id of the pad token.
        settings: Arguments of `generate` that undo what the base model sets, and the run does not use.
        agreed: For processes that generate the same rows together.
    """

    model: Any
    device: torch.device
    padding: int
    settings: Mapping[str, Any]
    agreed: Agreed | None

    @property
    def has_encoder(self) -> bool:
        return bool(self.model.config.is_encoder_decoder)

    def generate(self, batch: Sequence[Generation], tokens: int, gives_way: Callable[[], bool] = bool) -> None:
        """Let generations go on for at most this number of tokens. With an encoder, all must have equally many.

        Args:
            gives_way: Function that is asked after each token whether to end the loop.
        """

        def choose(_: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
            drawn = agree(draw(logits, uploaded(Draws.of(batch), self.device)), self.agreed)
            hand_over(batch, [drawn])
            return _leaving(logits, drawn.tokens)

        def has_ended(ids: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
            return torch.full((len(batch),), all(one.ending for one in batch) or gives_way(), device=ids.device)

        rows = [one.prompt if self.has_encoder else [*one.prompt, *one.tokens] for one in batch]
        settings: dict[str, Any] = {"logits_processor": [choose], "stopping_criteria": [has_ended]}
        if self.has_encoder and batch[0].tokens:
            own = self.model.generation_config
            start = own.bos_token_id if own.decoder_start_token_id is None else own.decoder_start_token_id
            settings["decoder_input_ids"] = torch.tensor([[start, *one.tokens] for one in batch], device=self.device)
        self.call(rows, max_new_tokens=tokens, **settings)

    def call(self, rows: Sequence[Sequence[int]], **settings: Any) -> None:
        """Call `generate` on some prompts."""
        side = "right" if self.has_encoder else "left"  # an encoder counts positions from the first column
        ids = pad_sequence([torch.tensor(row) for row in rows], True, self.padding, side).to(self.device)
        mask = pad_sequence([torch.ones(len(row), dtype=torch.int64) for row in rows], True, 0, side).to(self.device)
        settings = {**self.settings, **_PLAIN, **(OFF_WITH_ENCODER if self.has_encoder else {}), **settings}
        # The processes of a sharded replica gather weights from each other, so each goes on until all have ended.
        settings["synced_gpus"] = any(map(is_partitioned, self.model.parameters()))
        with quiet(), processes_of(self.model).one_way():
            self.model.generate(input_ids=ids, attention_mask=mask, pad_token_id=self.padding, **settings)


class PaddedDecoder:
    """Generates for any rows, in batches of like length. Call it without gradients.

    Args:
        context: The most tokens that the model reads.
        sample: Tokens of any text.
    """

    def __init__(self, padded: Padded, context: int, sample: list[int]) -> None:
        self._padded = padded
        self._context = context
        self._sample = sample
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

        def gives_way() -> bool:
            nonlocal generated
            generated += 1
            going_on = sum(generation.ending is None for generation in batch)
            return generated >= turn and (4 * going_on <= len(batch) or is_wanted(going_on))

        # No row may go beyond the context, also after its end. A batch of long rows is made anew, with fewer.
        longest = max(1 + len(one.tokens) if self._padded.has_encoder else one.length for one in batch)
        self._padded.generate(batch, min(max(256, longest), self._context - longest), gives_way)
        self.waiting = deque([*(one for one in self.waiting if one not in batch), *batch])

    def _next_batch(self) -> list[Generation]:
        """Return the row that has waited longest, with others of like length."""
        self.waiting = deque(self.generations)
        if not self.waiting:
            return []
        first, *others = list(self.waiting)[:_LOOKAHEAD]
        if self._padded.has_encoder:
            others = [other for other in others if len(other.tokens) == len(first.tokens)]
        elif others and not self._takes_batches:
            others = []
        batch = [first]
        for other in sorted(others, key=lambda other: abs(other.length - first.length))[: _ROWS - 1]:
            if (len(batch) + 1) * max(generation.length for generation in (*batch, other)) <= _TOKENS:
                batch.append(other)
        return batch

    @cached_property
    def _takes_batches(self) -> bool:
        """Return whether a row gets the logits in a padded batch that it gets alone. In RWKV, it does not."""
        logits = []

        def note(ids: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
            logits.append(scores[0].nan_to_num(0.0, 0.0, 0.0))
            return _leaving(scores, torch.full_like(ids[:, 0], self._sample[0]))

        for rows in ([self._sample], [self._sample, self._sample * 2]):
            self._padded.call(rows, max_new_tokens=2, eos_token_id=None, logits_processor=[note])
        is_alike = differ_by_rounding(logits[-1], logits[1], self._padded.model.dtype)
        return bool(self._padded.agreed(is_alike) if self._padded.agreed else is_alike)


def _leaving(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    """Return logits that leave each row one token to choose."""
    return torch.full_like(logits, -math.inf).scatter_(1, tokens[:, None], 0.0)
