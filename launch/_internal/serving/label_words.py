"""`POST /classify` for a language model that chooses between label words."""

from __future__ import annotations

import json
from functools import cached_property
from typing import Any

import torch
from pydantic import BaseModel, ConfigDict, ValidationError

from launch._internal.results.card import whole_prompt
from launch._internal.results.stored import has_examples, open_task, place_of
from launch._internal.serving.request import RequestError
from launch._internal.serving.served import Served, ServedClassifier
from launch._internal.watching.log import open_ledger
from zoray._core.data.encoders import make_encoder
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.encoders.masked import MaskedEncoder
from zoray._core.data.source import Row
from zoray._core.data.tokens import Example
from zoray._core.forward.batch import IGNORED, at_masks
from zoray._core.models.masked import is_masked
from zoray._core.models.outputs import logits_of
from zoray._core.models.source import load_tokenizer
from zoray._core.run.usage.conventions import few_shot_length, with_prompt
from zoray._core.schema import RunConfig
from zoray._core.schema.prompt import columns
from zoray._core.schema.tasks.supervised import LabelWordsTask
from zoray.errors import DataError


class _Request(BaseModel):
    model_config = ConfigDict(extra="forbid")

    input: str | dict[str, Any] | list[str | dict[str, Any]]
    model: str | None = None


class ServedLabelWords(ServedClassifier):
    """Puts each input into the run's prompt. An input has the prompt's columns, or is the text of its only one.

    A model with a decoder also generates, unless the run has trained a linear probe.
    """

    def _start(self, config: RunConfig) -> None:
        assert isinstance(config.task, LabelWordsTask)
        self._config = config
        self._columns = sorted(columns(config.task.prompt))
        self._classes = list(config.task.label_words)
        self._is_probe = config.trainable_rule.is_linear_probe
        self.generates = not (self._is_probe or is_masked(config.model_keys))
        if self.generates:
            Served._start(self, config)
        else:
            _ = self._encoder  # fail at the start, and not at the first request

    @cached_property
    def _encoder(self) -> Encoder:
        """Return the run's encoder. Few-shot examples that the header lacks come from the training data."""
        tokenizer = load_tokenizer(self._config.model_keys)
        with open_ledger(self._folder) as ledger:
            prompt = whole_prompt(self._folder, self._config, ledger, tokenizer)
        encoder = make_encoder(with_prompt(self._config, prompt), tokenizer)
        encoder.prefix_length = few_shot_length(self._config, tokenizer, prompt)
        return encoder

    def classify(self, body: bytes) -> dict[str, Any]:
        """Return the label of each input of a request, and the probability of each label word among them all."""
        example = "a text" if len(self._columns) == 1 else dict.fromkeys(self._columns, "...")
        advice = f"Send {json.dumps({'input': [example]})}."
        try:
            request = _Request.model_validate_json(body)
        except ValidationError as error:
            raise RequestError(f"{error.errors()[0]['msg']}. {advice}", "input") from None
        inputs = request.input if isinstance(request.input, list) else [request.input]
        if not inputs or not all(map(self._fits, inputs)):
            raise RequestError(f"The input is {json.dumps(request.input):.60}. {advice}", "input")
        rows: list[dict[str, Any]] = [{self._columns[0]: row} if isinstance(row, str) else row for row in inputs]
        with self._one_at_a_time:
            self._require_version(request.model, self.version)
            encoder = self._encoder
            try:
                examples = self._encode(encoder, [(row, f"input {index}") for index, row in enumerate(rows)])
            except DataError as error:
                raise RequestError(f"{error.where}: {error.what} {advice}", "input") from None
            data = [{"index": index, **self._choose(example)} for index, example in enumerate(examples)]
            return {"object": "list", "model": self.version, "classes": self._classes, "data": data}

    def _encode(self, encoder: Encoder, rows: list[Row]) -> list[Example]:
        if isinstance(encoder, MaskedEncoder):
            return [{**prompt, "words": encoder.words} for prompt in encoder.prompts(rows)]
        # The encoder needs a label. A made-up one must not reach a prompt that has this column.
        column = encoder.task.label_column
        any_label = {} if column in self._columns else {column: self._classes[0]}
        return list(encoder.encode((cells | any_label, place) for cells, place in rows))

    def _fits(self, row: str | dict[str, Any]) -> bool:
        return len(self._columns) == 1 if isinstance(row, str) else row.keys() <= set(self._columns)

    @torch.no_grad()
    def _choose(self, example: Example) -> dict[str, Any]:
        ids = torch.tensor([example["tokens"]], device=place_of(self._replica))
        if example["words"]:
            scores = self._word_logits(ids, example["start"][0], list(example["words"]))
        else:
            rows = torch.split(ids, list(example["length"]), dim=1)
            scores = torch.stack(list(map(self._log_likelihood, rows, example["start"])))
        return {"label": self._classes[int(scores.argmax())], "probs": scores.softmax(0).tolist()}

    def _word_logits(self, ids: torch.Tensor, position: int, words: list[int]) -> torch.Tensor:
        """Return the logits of the tokens that tell the label words apart, for one position of one row."""
        batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids.clone()}
        batch["labels"][:, :position] = IGNORED
        if self._encoder.masked:
            batch |= at_masks(ids, ids.new_tensor([position]), ids.new_tensor(words[:1]))
        if not self._is_probe:
            return logits_of(self.model, batch)[0, position if self._encoder.masked else position - 1, words]
        features = self.model.read(batch)
        logits: torch.Tensor = self.model(features["hidden"], features["logits"])[0]
        return logits

    def _log_likelihood(self, ids: torch.Tensor, start: int) -> torch.Tensor:
        """Return the mean log-likelihood of one row's tokens from `start` on."""
        start = max(1, start)
        if self._encoder.seq2seq:
            logits = self.model(input_ids=ids[:, :start], labels=ids[:, start:]).logits[0]
        else:
            logits = self.model(input_ids=ids, attention_mask=torch.ones_like(ids)).logits[0, start - 1 : -1]
        return -torch.nn.functional.cross_entropy(logits.float(), ids[0, start:])


class ServedMaskedModel(ServedLabelWords):
    """A masked language model. Its encoder takes the few-shot examples from the training data."""

    @cached_property
    def _encoder(self) -> Encoder:
        tokenizer = load_tokenizer(self._config.model_keys)
        if has_examples(self._config):  # this checks that the data, and so the examples, are still the run's
            with open_ledger(self._folder) as ledger:
                open_task(self._config, ledger, tokenizer, self._folder.address)
        return make_encoder(self._config, tokenizer)
