"""Generates completions with `transformers`: greedily, or sampled with a seed for each row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np
import torch
from torch import nn

from zoray.model.forward.batch import Batch
from zoray.model.weights.seq2seq import generate
from zoray.system.devices import upload

if TYPE_CHECKING:
    from transformers import GenerationConfig, PreTrainedTokenizerBase


_FIXED_POINT = 2.0**52
"""Probability 1 as an integer. A float64 still holds the sum of a row."""


class Completion(NamedTuple):
    """One turn of the model, as it was generated.

    Attributes:
        text: The text up to the first stop, without special tokens.
        tokens: All token ids, with the one that ended the turn.
        logprobs: Log-probabilities with which they were sampled; 0 for greedy decoding.
        is_cut: Whether `max_new_tokens` ended the turn.
    """

    text: str
    tokens: list[int]
    logprobs: list[float]
    is_cut: bool


class Generator:
    """Generates a completion for each row of a batch's `prompt_ids`.

    Args:
        padding: Id of the pad token.
        stops: Strings that end a completion.
        temperature: Sampling temperature, or 0 for greedy decoding. The seeds are the batch's `draws` (rows,), so both
            signs of a perturbation get the same random numbers, and differ only by their weights.
        end_tokens: Ids that end a turn in the chat template, at which a base model does not stop by itself.
        continues: Whether a completion continues plain text. Decoded alone, it may lose its first space.

    Attributes:
        tokens: Number of tokens generated so far.
    """

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        padding: int,
        max_new_tokens: int,
        stops: Sequence[str],
        temperature: float = 0.0,
        end_tokens: Sequence[int] = (),
        continues: bool = False,
    ) -> None:
        self.tokenizer = tokenizer
        self.stops = list(stops)
        self.temperature = temperature
        self.end_tokens = list(end_tokens)
        self.tokens = 0
        self.max_new_tokens = max_new_tokens
        self.padding = padding
        self._before = self.token_ids(["a"])[0] if continues else []
        self._stop_tokens = {ids[0] for ids in self.token_ids(self.stops) if len(ids) == 1}
        self._settings: dict[str, object] = {
            "max_new_tokens": max_new_tokens,
            "do_sample": False,  # `complete` leaves one token to choose
            "num_beams": 1,
            "repetition_penalty": 1.0,
            "use_cache": True,
            "pad_token_id": padding,
        }
        # Stop strings are slower than stop tokens. A word needs them too: after a space it is another token.
        if len(self._stop_tokens) < len(self.stops) or any(stop[0].isalnum() for stop in stops):
            self._settings |= {"stop_strings": self.stops, "tokenizer": tokenizer}

    def token_ids(self, texts: list[str]) -> list[list[int]]:
        """Return the tokens of texts, without special ones around them."""
        return list(self.tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]) if texts else []

    def __call__(self, model: nn.Module, batch: Batch) -> list[str]:
        """Return the completion of each prompt, up to the first stop, without white space around it."""
        texts, _ = self.generate(model, batch, self.temperature)
        return texts

    def generate(self, model: nn.Module, batch: Batch, temperature: float) -> tuple[list[str], list[list[int]]]:
        """Return the stripped completions at some temperature, and the tokens of each, including its end token."""
        completions = self.complete(model, batch, temperature)
        return [each.text.strip() for each in completions], [each.tokens for each in completions]

    def complete(self, model: nn.Module, batch: Batch, temperature: float) -> list[Completion]:
        prompts = batch["prompt_ids"]
        end_tokens = self.end_tokens_of(model)
        logprobs = torch.zeros(len(prompts), self.max_new_tokens, device=prompts.device)

        def leave_one_token(input_ids: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
            position = input_ids.shape[1] - prompts.shape[1]
            tokens, logprobs[:, position] = draw_tokens(logits, temperature, batch["draws"].tolist(), position)
            return torch.full_like(logits, -torch.inf).scatter_(1, tokens[:, None], 0.0)

        settings = {**self._settings, "eos_token_id": end_tokens or None}
        if temperature:
            settings["logits_processor"] = [leave_one_token]
        generated = generate(model, prompts, batch["prompt_mask"], **settings)
        return [self.completion(*row, end_tokens) for row in zip(generated.tolist(), logprobs.tolist(), strict=True)]

    def completion(self, tokens: list[int], logprobs: list[float], end_tokens: Sequence[int]) -> Completion:
        """Cut a row of generated tokens after its end, decode it, and count it."""
        end = next((end for end in range(1, len(tokens) + 1) if self.has_ended(tokens[:end], end_tokens)), None)
        tokens = tokens[:end]
        written = tokens[:-1] if tokens[-1] in end_tokens else tokens
        self.tokens += len(written)
        text = self._decode(self._before + written).removeprefix(self._decode(self._before))
        for stop in self.stops:
            text = text.split(stop, 1)[0]
        return Completion(text, tokens, logprobs[: len(tokens)], end is None)

    def has_ended(self, tokens: list[int], end_tokens: Sequence[int]) -> bool:
        """Return whether the last token ends a completion. A stop has at most a token for each of its bytes."""
        if tokens[-1] in end_tokens:
            return True
        return any(stop in self._decode(tokens[-len(stop.encode()) - 1 :]) for stop in self.stops)

    def _decode(self, tokens: list[int]) -> str:
        return str(self.tokenizer.decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False))

    def end_tokens_of(self, model: nn.Module) -> list[int]:
        """Return the EOS tokens of the model and the tokenizer, and the stops that are one token."""
        of_model = cast("GenerationConfig", model.generation_config).eos_token_id
        if not isinstance(of_model, list):
            of_model = [of_model]
        return sorted({*self._stop_tokens, *self.end_tokens, *of_model, self.tokenizer.eos_token_id} - {None})


def draw_tokens(
    logits: torch.Tensor, temperature: float, seeds: Sequence[int], position: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Sample a token from each row of the logits, with its seed. Return the tokens and their log-probabilities.

    Unlike with `do_sample`, the random number depends only on the seed and the position, not on the batch.
    """
    if not temperature:
        return logits.argmax(1), logits.new_zeros(len(logits), dtype=torch.float32)
    uniform = [np.random.default_rng((seed, position)).random() for seed in seeds]
    probabilities = (logits.float() / temperature).softmax(1)
    search = _search_floats if logits.device.type == "cpu" else _search_integers
    tokens = search(probabilities, uniform).clamp(max=logits.shape[1] - 1)  # NaN finds no token
    return tokens, probabilities.gather(1, tokens[:, None])[:, 0].log()


def _search_floats(probabilities: torch.Tensor, uniform: Sequence[float]) -> torch.Tensor:
    """Return the token at which each row's cumulative probability reaches its number. A CPU adds in one order."""
    cdf = probabilities.cumsum(1)
    return torch.searchsorted(cdf, torch.tensor(uniform)[:, None] * cdf[:, -1:])[:, 0]


def _search_integers(probabilities: torch.Tensor, uniform: Sequence[float]) -> torch.Tensor:
    """Do the same with exact sums, because the order of a GPU's additions varies from call to call."""
    cdf = (probabilities.nan_to_num() * _FIXED_POINT).long().cumsum(1)
    thresholds = upload(uniform, cdf.device, torch.float64)[:, None] * cdf[:, -1:]
    return torch.searchsorted(cdf, thresholds.long(), right=True)[:, 0]
