"""The KV cache of episodes: a row that ends its turn keeps its keys and values, and later reads only the reply."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch

from zoray.model.forward.attention import as_one_row, attend, causal_mask, joined
from zoray.step.rollouts.row_cache import RowCache
from zoray.system.devices import upload


class TurnCache(RowCache):
    """A `RowCache` whose rows go on after they have ended. Begin each turn with `read_contexts`.

    From the second turn on, the rows' own tokens differ in number. They are padded on the left, so that all rows write
    their next token into one column.

    Args:
        prompts: Tokens of each row's first prompt, by the row's number.
        longest: Most tokens of a turn.
    """

    def __init__(self, model: Any, prompts: Mapping[int, Sequence[int]], longest: int, device: torch.device) -> None:
        super().__init__(model, list(prompts.values()), longest, device)
        self.rows = list(prompts)
        self._seats = {row: self._seats[place] for place, row in enumerate(prompts)}
        self._turn_tokens = longest
        self._pads = dict.fromkeys(prompts, 0)
        self._hidden: torch.Tensor | None = None
        # For each layer, the keys and the values (heads, tokens, features) of each row that has ended its turn.
        self._waiting: list[dict[int, list[torch.Tensor]]] = []
        self._read: dict[int, int] = {}

    def read_contexts(self, contexts: Mapping[int, Sequence[int]]) -> torch.Tensor:
        """Return the logits of the first token of a turn. The rows that are not given end for good.

        Args:
            contexts: All tokens of each row so far. They begin with those that the model has read.
        """
        if not self._layers:
            logits = self.read_prompts()
            self._waiting = [{} for _ in self._layers]
            return logits
        self._set_aside(self.rows)
        self.rows = list(contexts)
        own = {row: len(context) - len(self._prompts[self._seats[row][0]]) for row, context in contexts.items()}
        self._tokens = max(own.values())
        self._longest = self._tokens + self._turn_tokens
        self._pads = {row: self._tokens - count for row, count in own.items()}
        self._routes = {}
        self._hidden = None
        self._layer = 0
        return self._read_replies(contexts)

    def read(self, tokens: Mapping[int, int]) -> torch.Tensor:
        self._hidden = None
        return super().read(tokens)

    def _read_replies(self, contexts: Mapping[int, Sequence[int]]) -> torch.Tensor:
        """Read the tokens that are new, as one row. Equal rows are read once."""
        equal: dict[tuple[int, ...], list[int]] = {}
        for place, row in enumerate(self.rows):
            equal.setdefault((self._seats[row][0], *contexts[row]), []).append(place)
        places = {self.rows[same[0]]: same for same in equal.values()}
        spans = {row: range(self._read[row], len(contexts[row])) for row in places}
        sizes = [len(span) for span in spans.values()]
        masks = [causal_mask(len(span), span.stop, self._device) for span in spans.values()]

        def attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
            parts = zip(*(torch.split(tensor, sizes, 2) for tensor in (query, key, value)), strict=True)
            layer = self._layers[self._layer]
            for number, new in enumerate((key, value)):
                layer.of_rows[number] = new.new_zeros(len(self.rows), new.shape[1], self._tokens, new.shape[3])
            outputs = []
            for (row, same), (queries, keys, values), mask in zip(places.items(), parts, masks, strict=True):
                all_keys = self._extend(row, same, 0, keys[0])
                all_values = self._extend(row, same, 1, values[0])
                outputs.append(attend(queries, all_keys[None], all_values[None], scale, mask))
            self._waiting[self._layer] = {}
            self._layer += 1
            return joined(outputs)

        tokens = [contexts[row][position] for row, span in spans.items() for position in span]
        inputs = upload([tokens, [position for span in spans.values() for position in span]], self._device)
        ends = upload([end - 1 for end in accumulate(sizes)], self._device)
        outputs = self._model(**as_one_row(inputs[0], inputs[1], attention), use_cache=False, logits_to_keep=ends)
        numbers = {place: number for number, same in enumerate(places.values()) for place in same}
        logits: torch.Tensor = outputs.logits[0]
        return logits.index_select(0, upload([numbers[place] for place in range(len(self.rows))], self._device))

    def _extend(self, row: int, places: Sequence[int], number: int, new: torch.Tensor) -> torch.Tensor:
        """Keep a row's earlier and new keys or values at some places. Return them after those of its prompt."""
        layer = self._layers[self._layer]
        prompt = self._seats[row][0]
        length = len(self._prompts[prompt])
        of_prompt = layer.of_prompts[number].narrow(0, prompt * len(new), len(new))[:, :length]
        whole = torch.cat([of_prompt, self._waiting[self._layer][row][number], new], 1)
        for place in places:
            layer.of_rows[number][place, :, self._pads[row] :] = whole[:, length:]
        return whole

    def _length(self, row: int) -> int:
        return super()._length(row) - self._pads[row]

    def _keep(self, rows: Collection[int]) -> None:
        self._set_aside([row for row in self.rows if row not in rows])
        super()._keep(rows)

    def _set_aside(self, rows: Sequence[int]) -> None:
        """Copy the keys and values of rows that have ended their turn, since others will take their places."""
        self._read |= {row: self._length(row) for row in rows}
        places = upload([self.rows.index(row) for row in rows], self._device)
        for layer, waiting in zip(self._layers, self._waiting, strict=True):
            copies = [tensor.narrow(2, 0, self._tokens).index_select(0, places) for tensor in layer.of_rows]
            for number, row in enumerate(rows):
                waiting[row] = [copy[number, :, self._pads[row] :] for copy in copies]

    def _own_scores(self, queries: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
        if self._hidden is None:
            pads = upload([self._pads[row] for row in self.rows], self._device)
            is_padding = torch.arange(self._tokens, device=self._device) < pads[:, None, None]
            self._hidden = queries.new_zeros(is_padding.shape).masked_fill_(is_padding, -math.inf)
        scores = super()._own_scores(queries, keys)
        return (scores.view(len(self.rows), -1, self._tokens) + self._hidden).view(scores.shape)
