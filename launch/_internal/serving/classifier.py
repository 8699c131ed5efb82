"""Serves a run that trains a classification head: `POST /classify`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Any

import torch
from aiohttp import web
from pydantic import BaseModel, ConfigDict, ValidationError

from actors._internal.worker.yielding import serving_request
from launch._internal.results.stored import place_of
from launch._internal.serving.request import RequestError
from launch._internal.serving.served import Served
from zoray._core.data.encoders.supervised import tokenize_texts
from zoray._core.models.source import load_tokenizer
from zoray._core.schema import RunConfig
from zoray._core.schema.tasks.supervised import ClassificationTask
from zoray._core.trainables import make_trainable


class _Request(BaseModel):
    model_config = ConfigDict(extra="forbid")

    input: str | list[str] | list[tuple[str, str]]
    model: str | None = None


class ServedClassifier(Served):
    """A classifier that follows its run's ledger."""

    _generates = False

    def _start(self, config: RunConfig) -> None:
        assert isinstance(config.task, ClassificationTask)
        trainable = make_trainable(config)
        self._task = config.task
        self._rules = config.data_rules
        self._tokenizer = load_tokenizer(config.model_keys)
        self._logits = trainable.compared_logits(self.model)
        inner: Any = trainable.inner_model(self.model)
        self._classes = [name for _, name in sorted(inner.config.id2label.items())]

    async def handle(self, request: web.Request) -> web.Response:
        """Reply to `POST /classify`."""
        body = await request.read()
        with serving_request(self.genesis):
            return web.json_response(await asyncio.to_thread(self.classify, body))

    def classify(self, body: bytes) -> dict[str, Any]:
        """Return the labels of each input of a request, and the probability of each class.

        Raises:
            RequestError: The request is refused.
        """
        has_pairs = self._task.text_pair_column is not None
        form = '{"input": [["first text", "second text"], ...]}' if has_pairs else '{"input": ["a text", ...]}'
        try:
            request = _Request.model_validate_json(body)
        except ValidationError as error:
            raise RequestError(f"{error.errors()[0]['msg']}. Send {form}.", "input") from None
        inputs = [request.input] if isinstance(request.input, str) else request.input
        if not inputs or isinstance(inputs[0], tuple) != has_pairs:
            raise RequestError(f"The input is {json.dumps(request.input):.60}. Send {form}.", "input")
        with self._one_at_a_time:
            self._require_version(request.model, self.version)
            data = [{"index": index, **self._predict(texts)} for index, texts in enumerate(inputs)]
            return {"object": "list", "model": self.version, "classes": self._classes, "data": data}

    def _predict(self, texts: str | Sequence[str]) -> dict[str, Any]:
        first, *second = [texts] if isinstance(texts, str) else texts
        encoded = tokenize_texts(self._tokenizer, [first], second or None, self._task.max_length, self._rules)
        if not encoded["input_ids"][0]:
            raise RequestError(f"The text {first!r:.40} has no tokens.", "input")
        ids = encoded["input_ids"]
        rows = {"input_ids": ids, "attention_mask": [[1] * len(ids[0])], "labels": [0]}
        if second and "token_type_ids" in encoded:
            rows["token_type_ids"] = encoded["token_type_ids"]
        batch = {name: torch.tensor(values, device=place_of(self._replica)) for name, values in rows.items()}
        logits = self._logits(self.model, batch)[0]
        if not self._task.multi_label:
            return {"label": self._classes[int(logits.argmax())], "probs": logits.softmax(0).tolist()}
        labels = [name for name, logit in zip(self._classes, logits, strict=True) if logit > 0]
        return {"labels": labels, "probs": logits.sigmoid().tolist()}
