"""`POST /classify` for a masked language model, which chooses between label words."""

from __future__ import annotations

import json
from typing import Any

import torch
from pydantic import BaseModel, ConfigDict, ValidationError

from launch._internal.results.stored import has_examples, open_task, place_of
from launch._internal.serving.request import RequestError
from launch._internal.serving.served import ServedClassifier
from launch._internal.watching.log import open_ledger
from zoray._core.data.encoders.masked import MaskedEncoder
from zoray._core.data.tokens import Example
from zoray._core.forward.batch import at_masks
from zoray._core.models.outputs import logits_of
from zoray._core.models.source import load_tokenizer
from zoray._core.schema import RunConfig
from zoray._core.schema.prompt import columns
from zoray.errors import DataError


class _Request(BaseModel):
    model_config = ConfigDict(extra="forbid")

    input: str | dict[str, Any] | list[str | dict[str, Any]]
    model: str | None = None


class ServedMaskedModel(ServedClassifier):
    """Puts each input into the run's prompt. An input has the prompt's columns, or is the text of its only one."""

    def _start(self, config: RunConfig) -> None:
        tokenizer = load_tokenizer(config.model_keys)
        if has_examples(config):  # this checks that the data, and so the examples, are still the run's
            with open_ledger(self._folder) as ledger:
                open_task(config, ledger, tokenizer, self._folder.address)
        self._encoder = MaskedEncoder(config, tokenizer)
        self._columns = sorted(columns(self._encoder.task.prompt))
        self._classes = list(self._encoder.task.label_words)
        self._is_probe = config.trainable_rule.is_linear_probe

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
            try:
                prompts = list(self._encoder.prompts([(row, f"input {index}") for index, row in enumerate(rows)]))
            except DataError as error:
                raise RequestError(f"{error.where}: {error.what} {advice}", "input") from None
            data = [{"index": index, **self._fill_in(prompt)} for index, prompt in enumerate(prompts)]
            return {"object": "list", "model": self.version, "classes": self._classes, "data": data}

    def _fits(self, row: str | dict[str, Any]) -> bool:
        return len(self._columns) == 1 if isinstance(row, str) else row.keys() <= set(self._columns)

    @torch.no_grad()
    def _fill_in(self, prompt: Example) -> dict[str, Any]:
        ids = torch.tensor([prompt["tokens"]], device=place_of(self._replica))
        (position,) = prompt["start"]
        words = self._encoder.words
        batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
        batch |= at_masks(ids, ids.new_tensor([position]), ids.new_tensor(words[:1]))
        if self._is_probe:
            features = self.model.read(batch)
            logits = self.model(features["hidden"], features["logits"])[0]
        else:
            logits = logits_of(self.model, batch)[0, position, words]
        return {"label": self._classes[int(logits.argmax())], "probs": logits.softmax(0).tolist()}
