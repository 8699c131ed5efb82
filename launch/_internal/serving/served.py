"""The model that is served: it follows its run's ledger, and generates here or through vLLM, or classifies."""

from __future__ import annotations

import asyncio
import json
import re
import threading
from collections import deque
from collections.abc import Generator, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import closing
from queue import SimpleQueue
from tempfile import NamedTemporaryFile
from typing import Any

import torch
from aiohttp import web
from httpx2 import Response
from pydantic import BaseModel, ConfigDict, ValidationError

from actors._internal.worker.yielding import serving_request
from launch._internal.results.stored import open_run, place_of, restore
from launch._internal.serving.generation import Delta, Prompt, Prompts, complete
from launch._internal.serving.replies import EVENTS, JSON, Reply
from launch._internal.serving.request import Request, RequestError, parse
from launch._internal.terminal.outcome import step_to_load
from launch._internal.watching.log import open_ledger
from zoray._core.data.chat.renderer import with_fixed_date
from zoray._core.data.encoders.supervised import tokenize_texts
from zoray._core.data.prompting import for_request, own_template, with_stops
from zoray._core.engines.vllm_server import VllmServer
from zoray._core.ledger.header import Prompting
from zoray._core.models.masked import is_masked
from zoray._core.models.source import load_tokenizer
from zoray._core.pacing.pace import pace_before, progress_at
from zoray._core.run.snapshot import load_floor
from zoray._core.run.usage.conventions import prompting_of, stop_texts
from zoray._core.schema import RunConfig
from zoray._core.schema.replica_keys import EngineKeys
from zoray._core.schema.tasks.supervised import ClassificationTask
from zoray._core.system.deleting import Proof, remove_tree
from zoray._core.trainables import make_trainable
from zoray._core.trainables.adapter_files import save_adapter
from zoray._core.trainables.subspace_layers import subspaces_of
from zoray.errors import RunError

Pieces = Generator[bytes, None, None]
"""A reply's body. Closing it ends the work on it."""

_KEPT_ADAPTERS = 8
"""The number of recent adapters that vLLM keeps, for the requests that still use them."""


class Served:
    """A run's model that follows the run's ledger, and generates in this process, for one request at a time.

    The arguments are those of `launch._internal.results.stored.open_run`.
    """

    generates = True

    def __init__(self, run: str, output_dir: str, overrides: Sequence[str] = ()) -> None:
        self._folder, config, ledger = open_run(run, output_dir, overrides=overrides)
        is_classifier = config.task.architecture != "causal" or is_masked(config.model_keys)
        if self.generates and (is_classifier or config.trainable_rule.is_linear_probe):
            advice = "`zoray export` writes it as a model for other servers"
            raise RunError("This run's model is a classifier, and generates no text.", where=run, advice=advice)
        end = ledger.next_step
        is_finished = progress_at(end, pace_before(ledger)) >= config.max_steps
        is_finished |= self._folder.read_state().get("state") == "numerics"  # `step_to_load` refuses it
        self._fixed_step = step_to_load(self._folder, config, end, None, ledger.floor) if is_finished else None
        self._replica = restore(self._folder, config, ledger, self._fixed_step)
        self.name = self._folder.name
        self.genesis = ledger.genesis
        self.model: Any = self._replica.model
        self._one_at_a_time = threading.Lock()
        self._head = ledger.hash_before(self._replica.step) if self._replica.step >= ledger.first_step else b""
        self._prompting = prompting_of(ledger.header) or Prompting(stop_tokens=[], chat_template_kwargs={})
        self._start(config)

    def _start(self, config: RunConfig) -> None:
        self._tokenizer = load_tokenizer(config.model_keys)
        self._prompts = Prompts(self.model, self._tokenizer, config, self._prompting["chat_template_kwargs"])
        settings = self.model.generation_config
        settings.eos_token_id = with_stops(settings.eos_token_id, self._prompting) or None

    @property
    def version(self) -> str:
        """Return the name of the weights: `run@step`."""
        return f"{self.name}@{self._replica.step}"

    def follow(self) -> None:
        """Apply the run's new commits. If it has removed some that the model has, the server must start again.

        Raises:
            ZorayError: The ledger is damaged, or has lost commits that the model has.
        """
        with open_ledger(self._folder) as ledger:
            if self._replica.step < ledger.first_step:  # the run is compacted
                if self._fixed_step is not None:
                    return
                with self._one_at_a_time:
                    load_floor(self._replica, ledger, ledger.next_step)
                self._head = ledger.hash_before(self._replica.step)
            step = self._replica.step
            if ledger.next_step < step or ledger.hash_before(step) != self._head:
                advice = "start `zoray serve` again"
                raise RunError("The run has removed commits that this server had.", where=self.name, advice=advice)
            for commits in ledger.chunks(step, self._fixed_step):
                with self._one_at_a_time:
                    self._replica.apply(commits)
                self._head = commits[-1].hash

    def answer(self, request: Mapping[str, Any]) -> tuple[str, Pieces]:
        """Return the content type and the pieces of the reply: completions, or chat completions for `messages`."""
        parsed = parse(request)
        content_type = EVENTS if parsed.stream else JSON
        return content_type, self._reply(parsed, self._prompts.of(parsed))

    def close(self) -> None:
        """Stop the processes that serve the model, if there are any."""

    def _reply(self, request: Request, prompts: Sequence[Prompt]) -> Pieces:
        """Generate in another thread, so that a client that reads slowly holds up nobody else."""
        deltas = SimpleQueue[Delta | None]()  # None ends it
        abandoned = threading.Event()

        def emit(delta: Delta) -> None:
            if abandoned.is_set():
                raise CancelledError
            deltas.put(delta)

        def work() -> None:
            try:
                complete(self.model, self._tokenizer, request, prompts, emit)
            finally:
                self._one_at_a_time.release()
                deltas.put(None)

        def received() -> Iterator[Delta]:
            yield from iter(deltas.get, None)
            working.result()  # raises the error of `work`

        self._one_at_a_time.acquire()  # the weights stay those of `version` until `work` ends
        version = self.version
        with ThreadPoolExecutor(1) as thread:
            working = thread.submit(work)
            try:
                self._require_version(request.model, version)
                reply = Reply(request, version, sum(len(prompt.tokens) for prompt in prompts))
                yield from reply.pieces(received())
            finally:
                abandoned.set()

    def _require_version(self, model: object, version: str) -> None:
        """Refuse the name of another step's weights. Any other name gets the newest ones."""
        if model != version and re.fullmatch(rf"{re.escape(self.name)}@\d+", str(model)):
            what = f"Only the newest weights are served, {version}. Ask for the model {self.name}."
            raise RequestError(what, "model", "model_not_found", 404)


class VllmServedModel(Served):
    """A run whose completions come from vLLM. Its server gets each new adapter, and the requests."""

    def _start(self, config: RunConfig) -> None:
        self._names = deque[str]()
        self._stops = stop_texts(config)
        template = own_template(config) or load_tokenizer(config.model_keys).chat_template
        with NamedTemporaryFile(suffix=".jinja") as file:  # vLLM reads it as it starts
            if isinstance(template, str) and self._prompting["stop_tokens"]:
                file.write(with_fixed_date(template).encode())
                file.flush()
                task: Any = config.task
                task = task.model_copy(update={"engine_args": [*task.engine_args, f"--chat-template={file.name}"]})
                config = config.model_copy(update={"task": task})
            self._server = VllmServer(EngineKeys.of(config), adapters=4, length="auto", layers=subspaces_of(self.model))
        self._load()

    def follow(self) -> None:
        """Apply the run's new commits, and give vLLM the new adapter."""
        before = self.version
        super().follow()
        if self.version != before:
            self._load()

    def answer(self, request: Mapping[str, Any]) -> tuple[str, Pieces]:
        """Pass the request on to vLLM, which decides which parameters it takes."""
        version = self._names[-1]
        self._require_version(request.get("model"), version)
        path = "/v1/chat/completions" if "messages" in request else "/v1/completions"
        body = {**request, "model": version}
        asked = request.get("chat_template_kwargs") or {}
        if "messages" in request and isinstance(asked, dict):
            trained = {"enable_thinking": False, **self._prompting["chat_template_kwargs"]}
            body["chat_template_kwargs"] = for_request(trained, asked)
        if self._prompting["stop_tokens"]:
            body.setdefault("stop_token_ids", self._prompting["stop_tokens"])
        if self._stops and body.get("stop") is None:
            body["stop"] = self._stops
        response = self._server.send(path, body, stream=True)
        return response.headers["Content-Type"], _pieces_of(response)

    def close(self) -> None:
        """End vLLM."""
        self._server.close()

    def _load(self) -> None:
        self._server.load(save_adapter(self.model, self._server.folder / self.version), self.version)
        self._names.append(self.version)
        if len(self._names) > _KEPT_ADAPTERS:
            old = self._names.popleft()
            self._server.unload(old)
            remove_tree(self._server.folder / old, Proof.made(self._server.folder))


def _pieces_of(response: Response) -> Pieces:
    with closing(response):
        yield from response.iter_bytes()


class _ClassifyRequest(BaseModel):
    model_config = ConfigDict(extra="forbid")

    input: str | list[str] | list[tuple[str, str]]
    model: str | None = None


class ServedClassifier(Served):
    """A classifier that follows its run's ledger."""

    generates = False

    def _start(self, config: RunConfig) -> None:
        assert isinstance(config.task, ClassificationTask)
        trainable = make_trainable(config)
        self._task = config.task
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
        """Return the labels of each input of a request, and the probability of each class."""
        has_pairs = self._task.text_pair_column is not None
        form = '{"input": [["first text", "second text"], ...]}' if has_pairs else '{"input": ["a text", ...]}'
        try:
            request = _ClassifyRequest.model_validate_json(body)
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
        encoded = tokenize_texts(self._tokenizer, [first], second or None, self._task.max_length)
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
