"""`POST /classify`, for a model with a head or with label words."""

from __future__ import annotations

import asyncio
import json
from typing import Annotated, Any

from aiohttp import web
from pydantic import BaseModel, ConfigDict, FailFast, ValidationError

from actors.replica.yielding import serving_request
from launch.serving.batcher import Job
from launch.serving.request import RequestError
from launch.serving.served import Served
from zoray.data.source import Cells
from zoray.errors import DataError
from zoray.inference.engine import Prediction
from zoray.inference.forms import Form


class _Request(BaseModel):
    model_config = ConfigDict(extra="forbid")

    input: str | dict[str, Any] | Annotated[list[str | tuple[str, str] | dict[str, Any]], FailFast()]
    model: str | None = None


class ServedClassifier(Served):
    """A classifier that follows its run's ledger. With label words, a decoder also generates, unless it has a probe.

    An input is a text or a pair of texts for a head. For label words, it has the prompt's columns, or is the text of
    its only one.
    """

    classifies = True

    async def handle(self, request: web.Request) -> web.Response:
        """Reply to `POST /classify`."""
        body = await request.read()
        with serving_request(self.genesis):
            job, model = await asyncio.to_thread(self._job, body)
            self._batcher.submit(job)
            try:
                await asyncio.shield(asyncio.wrap_future(job.outcome))
            finally:
                job.is_canceled = True
            return web.json_response(self._reply_of(job, model))

    def classify(self, body: bytes) -> dict[str, Any]:
        """Return the labels of each input of a request, and the probability of each class."""
        job, model = self._job(body)
        return self._reply_of(self._batcher.submit(job), model)

    def _job(self, body: bytes) -> tuple[Job, str | None]:
        try:
            request = _Request.model_validate_json(body)
        except ValidationError as error:
            raise RequestError(f"{error.errors()[0]['msg']}. {self._advice}", "input") from None
        inputs = request.input if isinstance(request.input, list) else [request.input]
        rows = [(cells, f"input {index}") for index, given in enumerate(inputs) if (cells := self._cells(given))]
        if not inputs or len(rows) < len(inputs):
            raise RequestError(f"The input is {json.dumps(request.input):.60}. {self._advice}", "input")
        return Job(rows=rows), request.model

    def _reply_of(self, job: Job, model: str | None) -> dict[str, Any]:
        predictions = job.outcome.result()
        version = job.version.result()
        self._require_version(model, version)
        data = [{"index": index, **self._entry(predictions[index])} for index in range(len(job.rows))]
        return {"object": "list", "model": version, "classes": self.engine.classes, "data": data}

    @property
    def _rows(self) -> Form:
        assert self._form is not None
        return self._form

    @property
    def _advice(self) -> str:
        columns = self._rows.columns
        example: Any = ["first text", "second text"] if self._rows.kind == "head" else dict.fromkeys(columns, "...")
        return f"Send {json.dumps({'input': ['a text' if len(columns) == 1 else example]})}."

    def _cells(self, given: str | tuple[str, str] | dict[str, Any]) -> Cells | None:
        """Return the row of an input, or None if it has another form."""
        form = self._rows
        if isinstance(given, dict):
            fits = set(form.columns) <= given.keys() <= {*form.columns, *form.optional}
            return given if fits and form.kind != "head" else None
        if isinstance(given, str):
            names = form.columns or form.optional
            return {names[0]: given} if len(names) == 1 else None
        return dict(zip(form.columns, given, strict=True)) if form.kind == "head" and len(form.columns) == 2 else None

    def _entry(self, result: Prediction | DataError) -> dict[str, Any]:
        if isinstance(result, DataError):
            raise RequestError(f"{result.where}: {result.what} {self._advice}", "input")
        name = "labels" if isinstance(result.value, list) else "label"
        return {name: result.value, "probs": result.probabilities} | ({"cut": True} if result.input_cut else {})
