"""A task's way to generate: its limits and stops, on a replica or on a model at perturbed weights."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from zoray.generation import PAGE
from zoray.generation.cache import pages_for, token_bytes
from zoray.generation.completion import Completion, Generation, Sampling
from zoray.generation.kept import kept_for
from zoray.generation.packed import Limits, PackedDecoder
from zoray.generation.padded import Padded
from zoray.generation.sampler import Agreed
from zoray.generation.self_check import follows_trees
from zoray.generation.settings import needs_transformers
from zoray.generation.text import Detokenizer, context_before, special_stops
from zoray.generation.turns import LONG_TOKENS, Context, PackedTurns, PaddedTurns, Turns
from zoray.model.forward.batch import Batch
from zoray.model.forward.packing import can_pack_length
from zoray.shards.process_group import processes_of
from zoray.shards.sweeps import Sweeps
from zoray.system.transfers import on_host

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from zoray.model.replica import Replica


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
        self._store = Sweeps()
        self._special_stops = special_stops(tokenizer, self.stops)

    def use_store(self, store: Sweeps) -> None:
        """Take note of where the weights are. Only then can `on_model` replay its tokens."""
        self._store = store

    def token_ids(self, texts: list[str]) -> list[list[int]]:
        """Return the tokens of texts, without special ones around them."""
        return list(self.tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]) if texts else []

    def __call__(self, model: nn.Module, batch: Batch) -> list[str]:
        """Return the completion of each prompt, up to the first stop, without white space around it."""
        return [completion.text.strip() for completion in self.complete(model, batch, self.temperature)]

    def complete(self, model: nn.Module, batch: Batch, temperature: float) -> list[Completion]:
        """Return the completion of each prompt."""
        rows = zip(on_host(batch["prompt_ids"]), on_host(batch["prompt_mask"]).bool(), strict=True)
        prompts = [ids[mask].tolist() for ids, mask in rows]
        seeds = on_host(batch["draws"]).tolist() if temperature else [0] * len(prompts)
        with self.on_model(model, batch, temperature) as turns:
            ended = [pair for some in turns(dict(enumerate(map(Context, prompts, seeds)))) for pair in some.items()]
        return [completion for _, completion in sorted(ended)]

    def completion(self, tokens: list[int], logprobs: list[float], end_tokens: Sequence[int]) -> Completion:
        """Return the completion of tokens that another engine has generated, as if they had been drawn here."""
        generation = Generation([], len(tokens), end_tokens, self._detokenizer())
        for token in tokens:
            generation.add(token)
        return self._finish(generation)._replace(logprobs=logprobs[: len(generation.tokens)])

    def end_tokens_of(self, model: Any) -> list[int]:
        """Return the EOS tokens of the model and the tokenizer, and the stops that are special tokens."""
        of_model = model.generation_config.eos_token_id
        if not isinstance(of_model, list):
            of_model = [of_model]
        return sorted({*self._special_stops, *self.end_tokens, *of_model, self.tokenizer.eos_token_id} - {None})

    @contextmanager
    def on_model(self, model: Any, batch: Batch, temperature: float, longest: int | None = None) -> Iterator[Turns]:
        """Yield the turns of a model as it is now. Each row keeps its lane, where SPSA may have perturbed the weights.

        Args:
            longest: The most tokens of an episode with several turns.
        """
        prompts = batch["prompt_ids"]
        lanes, width = prompts.shape
        processes = processes_of(model)
        kept = kept_for(model)
        with torch.no_grad():
            if kept.follows_trees is None:
                sample = {"input_ids": prompts[:1][batch["prompt_mask"][:1].bool()][None]}
                kept.follows_trees = not needs_transformers(model) and follows_trees(model, sample, lanes)
            length = longest or width + self.max_new_tokens
            if not kept.follows_trees or processes.total(int(not can_pack_length(model, length, length))):
                yield self._padded(model, prompts.device, temperature, processes, lanes)
                return
            limits = Limits(pages=pages_for(lanes, length))
            gathering = Sweeps() if processes.runs_jointly else processes
            memory = kept.for_lanes(model, self._store, prompts.device, limits.pages)
            with memory as (cache, graphs), self._store.forwards(), processes.one_way():
                decoder = PackedDecoder(model, cache, graphs, limits, _agreed(processes), lanes, bool(longest))
                yield PackedTurns(decoder, self._begin(model, temperature), self._finish, gathering)

    @contextmanager
    def on_replica(
        self, replica: Replica, batch: Batch, temperature: float, longest: int | None = None
    ) -> Iterator[Turns]:
        """Yield the turns of a replica that backpropagates. Rows share their prompts, and leave as they end."""
        runner = replica.prepared_runner
        model, memory = replica.model, replica.memory
        rows, width = batch["prompt_ids"].shape
        length = longest or width + self.max_new_tokens
        limits = Limits(pages=pages_for(rows, length))
        beside = limits.pages * PAGE * token_bytes(model, runner.device) + runner.merged_bytes
        with runner.inference(), memory.whole(beside) as is_whole, ExitStack() as later:
            if not runner.packed or memory.total(int(not can_pack_length(model, length, rows * length))):
                yield self._padded(model, runner.device, temperature, memory, 0)
                return
            later.enter_context(memory.forwards())
            later.enter_context(memory.one_way())
            later.enter_context(runner.kernels.running())
            has_gathered = is_whole and bool(memory.travelling)
            cache, graphs = later.enter_context(kept_for(model).for_replica(replica, limits.pages, has_gathered))
            decoder = PackedDecoder(model, cache, graphs, limits, _agreed(memory), has_turns=bool(longest))
            gathering = Sweeps() if is_whole else memory
            turns = PackedTurns(decoder, self._begin(model, temperature), self._finish, gathering)
            if self.max_new_tokens >= 3 * LONG_TOKENS:  # then merging the adapters pays
                turns.when_long = lambda: later.enter_context(runner.merged(is_whole))
            yield turns

    def _padded(self, model: Any, device: torch.device, temperature: float, processes: Sweeps, lanes: int) -> Turns:
        settings = {"eos_token_id": self.end_tokens_of(model) or None}
        padded = Padded(model, device, self.padding, settings, _agreed(processes))
        return PaddedTurns(padded, self._begin(model, temperature), self._finish, lanes)

    def _begin(self, model: Any, temperature: float) -> Callable[[Context], Generation]:
        """Return the function that makes a context's generation."""
        ends = frozenset(self.end_tokens_of(model))

        def begin(context: Context) -> Generation:
            sampling = Sampling(temperature, seed=context.seed)
            text = self._detokenizer(() if model.config.is_encoder_decoder else context.tokens)
            return Generation(list(context.tokens), self.max_new_tokens, ends, text, sampling)

        return begin

    def _detokenizer(self, prompt: Sequence[int] = ()) -> Detokenizer:
        before = self._before or context_before(self.tokenizer, prompt, is_turn=True)
        return Detokenizer(self.tokenizer, before, self.stops)

    def _finish(self, generation: Generation) -> Completion:
        tokens = generation.tokens
        self.tokens += len(tokens) - (tokens[-1] in generation.stop_tokens)
        return Completion(generation.text, tokens, generation.logprobs, generation.ending == "length")


def _agreed(processes: Sweeps) -> Agreed | None:
    """Return what gives all shards of a pipeline their tokens. Other shards have rows of their own."""
    return processes.from_head if processes.runs_jointly else None
