"""The model that is served: it follows its run's ledger, and generates here or through vLLM."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from functools import partial
from tempfile import NamedTemporaryFile
from typing import Any

from httpx2 import Response

from launch.results.card import completed_header
from launch.results.held import held_step
from launch.results.stored import advance, base_replica, open_run, replica_without_base, restore
from launch.serving.batcher import Batcher, Job
from launch.serving.generation import Prompt, Prompts
from launch.serving.replies import EVENTS, JSON, Reply
from launch.serving.request import Request, RequestError, parse
from launch.terminal.outcome import step_to_load
from launch.watching.log import open_ledger
from zoray.data.chat.renderer import with_fixed_date
from zoray.data.prompting import for_request, own_template
from zoray.errors import RunError
from zoray.inference.engine import Engine
from zoray.inference.forms import forms_of
from zoray.ledger.header import Prompting
from zoray.ledger.log import Ledger
from zoray.model.weights.masked import is_masked
from zoray.model.weights.source import load_tokenizer
from zoray.run.snapshot import load_floor
from zoray.run.usage.conventions import prompting_of, stop_texts
from zoray.schema import RunConfig
from zoray.schema.replica_keys import EngineKeys
from zoray.step.engines.vllm_server import VllmServer
from zoray.step.pacing.pace import pace_before, progress_at
from zoray.step.trainables.adapter_files import save_adapter
from zoray.step.trainables.subspace_layers import subspaces_of
from zoray.system.deleting import Proof, remove_tree
from zoray.system.devices import reuse_freed_memory

Pieces = Generator[bytes, None, None]
"""A reply's body. Closing it ends the work on it."""

_KEPT_ADAPTERS = 8
"""The number of recent adapters that vLLM keeps, for the requests that still use them."""


def generates_text(config: RunConfig) -> bool:
    """Return whether a run's model continues a prompt. A linear probe only chooses between its label words."""
    is_classifier = config.task.architecture != "causal" or is_masked(config.model_keys)
    return not (is_classifier or config.trainable_rule.is_linear_probe)


class Served:
    """A run's model that follows the run's ledger, and generates in this process, for all requests together.

    The arguments are those of `launch.results.stored.open_run`.
    """

    classifies = False

    def __init__(self, run: str, output_dir: str, overrides: Sequence[str] = ()) -> None:
        self._folder, config, ledger = open_run(run, output_dir, overrides=overrides)
        self.generates = generates_text(config)
        if not (self.generates or self.classifies):
            advice = "`zoray export` writes it as a model for other servers"
            raise RunError("This run's model is a classifier, and generates no text.", where=run, advice=advice)
        self._config = config
        self._fixed_step: int | None = None
        self._was_stopped = False

        def choose(ledger: Ledger) -> int | None:
            is_finished = progress_at(ledger.next_step, pace_before(ledger)) >= config.max_steps
            self._was_stopped = is_finished or self._has_stopped()
            if self._was_stopped:
                self._fixed_step = step_to_load(self._folder, config, ledger.next_step, None, ledger.floor)
            return self._fixed_step

        with held_step(self._folder, config, ledger, choose) as (held, step):
            self._replica = restore(self._folder, config, held, step)
            self._head = held.hash_before(step) if step >= held.first_step else b""
        self.name = self._folder.name
        self.genesis = ledger.genesis
        self.model: Any = self._replica.model
        self._prompting = prompting_of(ledger.header) or Prompting(stop_tokens=[], chat_template_kwargs={})
        self._start(config, ledger)

    def _start(self, config: RunConfig, ledger: Ledger) -> None:
        self._tokenizer = load_tokenizer(config.model_keys)
        header = completed_header(self._folder, config, ledger, self._tokenizer, trust=False)
        self.engine = Engine(self.model, self._tokenizer, config, header)
        self._form = forms_of(config)[0] if self.classifies else None
        self._batcher = Batcher(self.engine, self._form, lambda: self.version)
        self._prompts = Prompts(self.engine, config, self._prompting["chat_template_kwargs"])
        reuse_freed_memory()
        if self.generates:
            _ = self.engine.decoder  # it tries the model, which no request should wait for

    @property
    def version(self) -> str:
        """Return the name of the weights: `run@step`."""
        return f"{self.name}@{self._replica.step}"

    def follow(self) -> None:
        """Apply the run's new commits. If it has removed some that the model has, the server must start again.

        Raises:
            ZorayError: The ledger is damaged, or has lost commits that the model has.
        """
        has_stopped = self._has_stopped()  # before the ledger is read, which is then whole
        with open_ledger(self._folder) as ledger:
            if has_stopped and not self._was_stopped:
                self._go_to_best(ledger)
            self._was_stopped = has_stopped or (self._was_stopped and not self._folder.store.in_progress())
            if not self._was_stopped:
                self._fixed_step = None
            if self._replica.step < ledger.first_step:  # the run is compacted
                if self._fixed_step is not None:
                    return
                self._change(partial(load_floor, self._replica, ledger, ledger.next_step))
                self._head = ledger.hash_before(self._replica.step)
            step = self._replica.step
            if ledger.next_step < step or ledger.hash_before(step) != self._head:
                advice = "start `zoray serve` again"
                raise RunError("The run has removed commits that this server had.", where=self.name, advice=advice)
            for commits in ledger.chunks(step, self._fixed_step):
                self._change(partial(self._replica.apply, commits))
                self._head = commits[-1].hash

    def _has_stopped(self) -> bool:
        state = self._folder.read_state().get("state")
        return state in ("done", "stopped", "numerics") and not self._folder.store.in_progress()

    def _go_to_best(self, ledger: Ledger) -> None:
        """Take the step that an export takes, of a run that has stopped meanwhile.

        Raises:
            NumericsError: The run is not good to use.
        """
        best = self._fixed_step = step_to_load(self._folder, self._config, ledger.next_step, None, ledger.floor)
        if best is None or best >= self._replica.step:
            return
        other = replica_without_base(self._folder, self._config, ledger)
        other = other or base_replica(self._folder, self._config, ledger)
        advance(other, self._folder, self._config, ledger, best)
        trained = {shard.spec.name: shard.values for shard in other.shards()}
        self._change(lambda: self._replica.load(lambda spec, *at: trained[spec.name][slice(*at)], best, other.moments))
        self._head = ledger.hash_before(best) if best >= ledger.first_step else b""

    def answer(self, request: Mapping[str, Any]) -> tuple[str, Pieces]:
        """Return the content type and the pieces of the reply: completions, or chat completions for `messages`."""
        parsed = parse(request)
        content_type = EVENTS if parsed.stream else JSON
        return content_type, self._reply(parsed, self._prompts.of(parsed))

    def close(self) -> None:
        """End the work on all requests."""
        self._batcher.close()

    def _change(self, change: Callable[[], object]) -> None:
        """Change the weights, between requests."""
        self._batcher.update(change)

    def _reply(self, request: Request, prompts: Sequence[Prompt]) -> Pieces:
        generations = self._prompts.generations(request, prompts)
        turns = [self._prompts.fields(request, prompts[0], generation) for generation in generations]  # a chat has one
        job = self._batcher.submit(Job(generations))
        try:
            version = job.version.result()
            self._require_version(request.model, version)
            reply = Reply(request, version, sum(len(prompt.tokens) for prompt in prompts), turns)
            yield from reply.pieces(job.received())
        finally:
            job.is_canceled = True

    def _require_version(self, model: object, version: str) -> None:
        """Refuse the name of another step's weights. Any other name gets the newest ones."""
        if model != version and re.fullmatch(rf"{re.escape(self.name)}@\d+", str(model)):
            what = f"Only the newest weights are served, {version}. Ask for the model {self.name}."
            raise RequestError(what, "model", "model_not_found", 404)


class VllmServedModel(Served):
    """A run whose completions come from vLLM. Its server gets each new adapter, and the requests."""

    def _start(self, config: RunConfig, ledger: Ledger) -> None:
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

    def _change(self, change: Callable[[], object]) -> None:
        change()  # requests use vLLM's copies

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
