"""Text that a causal language model writes after a prompt: trained on the right answer, measured on what it writes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from zoray.data.base import Task, score_of
from zoray.data.encoders.generation import GenerationEncoder
from zoray.data.examples import Examples
from zoray.forward.loss import Batch
from zoray.forward.objective import Text
from zoray.models.seq2seq import generate
from zoray.schema import RunConfig

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class Generation(Task):
    """`kind: generation`. An example is prompt, first right answer and `stop`; the loss is on the last two.

    Batches that text is generated for also have `prompt_ids` and `prompt_mask` (rows, width), padded on the left, and
    `references`: the right answers as JSON in UTF-8, a byte per element, padded with zeros.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._probes_generate = config.objective != "loss"
        assert isinstance(self.encoder, GenerationEncoder)
        write = Generator(tokenizer, self.pad_id, self.settings.max_new_tokens, self.encoder.stops)
        self.objective = Text(write, score_of(config.objective, config.task.functions_dir))

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """See the class."""
        tokens, starts = examples.lists("tokens", ids), examples.integers("start", ids)
        batch = self.padded(tokens, starts)
        if training and not self._probes_generate:
            return batch
        return {
            **batch,
            **self.prompts([row[:start] for row, start in zip(tokens, starts, strict=True)]),
            "references": pad_sequence(examples.lists("references", ids), batch_first=True).long(),
        }


class Generator:
    """Writes after a batch's `prompt_ids`.

    Args:
        tokenizer: of the model.
        padding: token to pad with.
        max_new_tokens: most tokens that are written.
        stops: texts that end an answer.
        temperature: 0: the likeliest token. Otherwise tokens are drawn with the batch's `draws` (rows,): equal numbers
            draw alike, so that two models are compared by the same chances.

    Attributes:
        tokens: written so far.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        padding: int,
        max_new_tokens: int,
        stops: Sequence[str],
        temperature: float = 0.0,
    ) -> None:
        self.tokenizer, self.stops, self.temperature, self.tokens = tokenizer, list(stops), temperature, 0
        single = [tokenizer(stop, add_special_tokens=False, verbose=False)["input_ids"] for stop in stops]
        self._ends = {each[0] for each in single if len(each) == 1}
        self._settings: dict[str, Any] = {
            "max_new_tokens": max_new_tokens,
            "do_sample": False,
            "num_beams": 1,
            "repetition_penalty": 1.0,
            "use_cache": True,
            "pad_token_id": padding,
        }
        if len(self._ends) < len(self.stops) or any(stop[0].isalnum() for stop in stops):
            # Most words have another token after a space.
            self._settings |= {"stop_strings": self.stops, "tokenizer": tokenizer}

    def __call__(self, model: nn.Module, batch: Batch) -> list[str]:
        """What the model writes after each prompt, up to the first stop, without white space around it."""
        return self.answers(model, batch, self.temperature)[0]

    def answers(self, model: nn.Module, batch: Batch, temperature: float) -> tuple[list[str], list[list[int]]]:
        """The same texts at any temperature, and each answer's tokens, including the end token."""
        ids, settings = batch["prompt_ids"], dict(self._settings)
        own = model.generation_config.eos_token_id  # type: ignore[union-attr]
        ends = {*self._ends, *(own if isinstance(own, list) else [own]), self.tokenizer.eos_token_id} - {None}
        if temperature:
            settings["logits_processor"] = [partial(_draw, temperature, batch["draws"].tolist(), ids.shape[1])]
        written = generate(model, ids, batch["prompt_mask"], eos_token_id=sorted(ends) or None, **settings)
        ended = torch.isin(written, torch.tensor([*ends], dtype=torch.int64, device=written.device)).cumsum(1)
        lengths, rows = (ended == 0).sum(1).tolist(), written.tolist()
        self.tokens += sum(lengths)
        texts = self.tokenizer.batch_decode(rows, skip_special_tokens=True)
        for stop in self.stops:
            texts = [text.split(stop, 1)[0] for text in texts]
        return [text.strip() for text in texts], [row[: size + 1] for row, size in zip(rows, lengths, strict=True)]


def _draw(
    temperature: float, draws: Sequence[int], start: int, written: torch.Tensor, logits: torch.Tensor
) -> torch.Tensor:
    """Leave each row one token, drawn with a number that depends on its draw and its place alone."""
    numbers = [np.random.default_rng((draw, written.shape[1] - start)).random() for draw in draws]
    shares = (logits.float() / temperature).softmax(1).cumsum(1)
    chosen = torch.tensor(numbers, device=logits.device)[:, None] * shares[:, -1:]
    return torch.full_like(logits, -torch.inf).scatter_(1, torch.searchsorted(shares, chosen), 0.0)
