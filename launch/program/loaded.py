"""The calls of `zoray.Run` that need its model, in the child process that keeps it loaded."""

from __future__ import annotations

import gc
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from launch.results.evaluate import evaluation_by_class, metric_means
from launch.results.held import held_step
from launch.results.predict import predict_rows
from launch.results.predictor import Predictor, require_model_here
from launch.results.stored import open_run
from launch.serving.generation import Prompts
from launch.serving.request import RequestError, parse
from launch.serving.served import generates_text
from launch.terminal.outcome import step_to_load
from zoray.errors import ConfigError, NumericsError, RunError
from zoray.generation.completion import Generation
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.run.usage.conventions import prompting_of
from zoray.schema import RunConfig


class Loaded:
    """Answers calls with one model, for as long as they ask for the same weights.

    Attributes:
        is_spent: Whether a call has scored with the user's code. That may be corrected, and would not be read again.
    """

    def __init__(self) -> None:
        self._kept: tuple[object, Predictor] | None = None
        self.is_spent = False

    @property
    def leaves_room(self) -> bool:
        """Return whether another model of this size would fit into memory."""
        return self._kept is None or self._kept[1].leaves_room

    def evaluate(self, run: str, overrides: list[str], step: int | None) -> dict[str, Any]:
        """Return the result of `Run.evaluate`."""
        step, metric, result, by_class, base = evaluation_by_class(run, step, "runs", overrides, self._load_to_score)
        scores = {"step": step, "loss": result.loss, metric.name: metric.value(result.loss)}
        scores |= {"standard_error": result.standard_error, "count": result.count}
        scores |= {name: by_class[name] for name in ("macro_f1", "majority_accuracy") if name in by_class}
        return scores | {"accuracy": result.accuracy, "score": result.score} | metric_means(result, base)

    def predict(
        self, run: str, overrides: list[str], rows: str | list[Any], step: int | None, **options: Any
    ) -> object:
        """Return the result of `Run.predict`."""
        return predict_rows(run, rows, step, overrides, load=self._load, **options)

    def generate(
        self, run: str, overrides: list[str], prompts: Sequence[Any], step: int | None, options: Mapping[str, Any]
    ) -> list[str]:
        """Return the completion of each text or chat, as `zoray serve` gives it for a request with these options."""
        folder, config, ledger = open_run(run, "runs", overrides=overrides)

        def choose(ledger: Ledger) -> int | None:
            if not generates_text(config):
                what = "This run's model is a classifier, and generates no text."
                raise RunError(what, advice="use run.predict(rows)")
            require_model_here(folder, config)
            return step_to_load(folder, config, ledger.next_step, step, ledger.floor)

        with held_step(folder, config, ledger, choose) as (held, chosen):
            engine = self._load(folder, config, held, chosen).engine
        prompting = prompting_of(ledger.header)
        reader = Prompts(engine, config, prompting["chat_template_kwargs"] if prompting else {})
        generations: list[Generation] = []
        try:
            for prompt in prompts:
                given = [{"role": "user", "content": prompt}] if prompting and isinstance(prompt, str) else prompt
                request = parse({**options, "prompt" if isinstance(given, str) else "messages": given})
                generations += reader.generations(request, reader.of(request))
        except RequestError as error:
            what = str(error).replace("max_tokens", "max_new_tokens")
            what = what.replace("Send a `prompt` to /v1/completions.", "Give a text.")
            raise ConfigError(what, where="the arguments of generate") from None
        for number, generation in enumerate(engine.generate(generations), start=1):
            if generation.error:
                raise NumericsError(f"The model cannot complete it: {generation.error}.", where=f"prompt {number}")
        if options["max_tokens"] is None and (cut := sum(one.ending == "length" for one in generations)):
            print(f"warning: {cut} of {len(generations)} completions were cut at the context's end", file=sys.stderr)
        return [generation.text for generation in generations]

    def _load_to_score(self, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None) -> Predictor:
        self.is_spent = config.engine_rule.is_external or any(
            not name.startswith("zoray.") for name in config.functions
        )
        return self._load(folder, config, ledger, step)

    def _load(self, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None) -> Predictor:
        step = ledger.next_step if step is None else step
        commits = ledger.hash_before(step) if ledger.first_step <= step <= ledger.next_step else None
        keys = config.model_dump(mode="json")
        keys["task"] |= dict.fromkeys(("train", "eval", "score_trained_rows", "metrics"))
        weights = (ledger.genesis, step, commits, keys)
        if self._kept and self._kept[0] != weights:
            self._kept = None  # two models may not fit into memory
            gc.collect()
        if self._kept is None:
            self._kept = weights, Predictor(folder, config, ledger, step)
        self._kept[1].config = config
        return self._kept[1]
