"""The Python call: `zoray.train`, `zoray.open`, and the `zoray.Run` that they return.

The examples in this module continue one another, and begin with that of `train`.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack

from actors.coordinator.supervision.kubernetes_job import how_to_continue
from actors.metrics.status import RunStatus
from launch.program import calls
from launch.program.keys import RunKeys
from launch.program.records import full_status, history
from launch.stored.summary import stored_status
from launch.watching.client import RunClient
from zoray.errors import RunError
from zoray.run.folder import RunFolder

if TYPE_CHECKING:
    import pyarrow

    from launch.program.kept import KeptChild

__all__ = ["Run"]  # a program's `import *` must not hide Python's `open`


class Run:
    """A handle for a run that is in progress or has ended. `zoray.train` and `zoray.open` return one.

    This machine must be able to read the run's folder, but the run's coordinator may be on another machine. A run in a
    bucket gets requests, such as `scale`, through that bucket. It sees them at its next step, or within 10 seconds.

    Args:
        run: The run's name, the path of its folder, or its address in a bucket.
        output_dir: Folder of the runs.
        after_end: Whether `status` and `stop` also accept a run that is not in progress. `zoray.open` sets it.

    Raises:
        RunError: There is no such run.

    Example:
        >>> run = zoray.Run("sums", after_end=True)
        >>> run.status().state
        'done'
    """

    def __init__(self, run: str, output_dir: str = "runs", *, after_end: bool = False) -> None:
        self._client = RunClient(run, output_dir)
        self.folder = self._client.folder
        self._after_end = after_end

    @classmethod
    def start(cls, file: str | os.PathLike[str] | None, keys: Mapping[str, Any], wait: bool = True) -> Self:
        """Start a new run. `zoray.train` describes the arguments."""
        address = calls.train(file, keys, wait)
        try:
            return cls(address, after_end=True)
        except RunError:
            calls.wait(RunFolder(address))  # raises the error for which its folder is gone
            raise RunError("The run was stopped before its first step, and is deleted.", where=address) from None

    def __repr__(self) -> str:
        return f"zoray.open({self.folder.reference!r})"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @cached_property
    def _kept(self) -> KeptChild:
        from launch.program.kept import KeptChild  # every command that looks at a run imports this module

        return KeptChild()

    @property
    def name(self) -> str:
        """Return the name that commands and `zoray.open` take.

        Example:
            >>> run.name
            'sums'
        """
        return self.folder.name

    def status(self) -> RunStatus:
        """Return the run's state, its progress and its replicas. Once it has ended, `state` and `text` say how.

        Raises:
            RunError: It is not in progress, and `after_end` is False.
            ResourceError: Its coordinator does not reply.

        Example:
            >>> status = run.status()
            >>> status.state, status.progress.step
            ('done', 4)
        """
        if not self._after_end:
            return self._client.status()
        job = calls.job_of(self.folder)
        is_starting = job.status is None if job and job.is_alive else "metrics_url" not in self.folder.read_state()
        if not is_starting and self.folder.store.in_progress():
            with suppress(RunError):  # it has just ended
                return self._client.status()
        return calls.last_status(self.folder) or full_status(self.folder)

    def wait(self) -> Self:
        """Show the run's progress until it ends. If this program has started it, Ctrl-C stops it at its last commit.

        Raises:
            ZorayError: The run has failed.

        Example:
            >>> run.wait().status().progress.step
            8
        """
        if calls.wait(self.folder):
            return self
        calls.watch(self.folder, self.status)
        status = stored_status(self.folder)
        if status.state not in ("done", "stopped"):
            advice = how_to_continue(self.folder)
            raise RunError(f"{status.run} has failed: {status.text}.", where=self.folder.address, advice=advice)
        return self

    def history(self, table: Literal["steps", "evaluations"] = "steps") -> pyarrow.Table:
        """Return an Arrow table with a row for each step, or for each evaluation.

        A run on rewards has the column `reward` too.

        Example:
            >>> run.history()["step"].to_pylist()
            [0, 1, 2, 3]
            >>> losses = run.history("evaluations")["loss"].to_pylist()
            >>> losses[-1] < losses[0]
            True
        """
        return history(self.folder, table)

    def scale(self, replicas: int, memory: str | None = None, grow: bool | None = None) -> RunStatus:
        """Change the number of replicas while the run goes on. Return the status from before the change.

        Args:
            memory: The section `memory` for replicas that start from now on, as YAML.
            grow: Whether the batch follows the replicas from now on, as with `grow: replicas`. False ends any growth,
                and returns the batch to the size in the run file. None changes nothing.

        Raises:
            ConfigError: An argument is invalid, or the run cannot grow.
            RunError, ResourceError: As in `status`; or the run is in progress under a release without growth.

        Example:
            >>> run = run.resume(max_steps=100_000, wait=False)
            >>> run.scale(2).target  # the number of replicas that it should have had until now
            1
            >>> run.status().target
            2
        """
        calls.wait_for_coordinator(self.folder)
        return self._client.scale(replicas, memory, grow)

    def stop(self) -> None:
        """End the run at its last committed step. It can be resumed.

        Before it ends, the run checks that its replicas have the same weights. A second call skips that check. If this
        program has started the run, the call returns when its processes have ended.

        Raises:
            RunError, ResourceError: As in `status`.

        Example:
            >>> run.stop()
            >>> run.status().state
            'stopped'
        """
        if not calls.stop(self.folder) and (not self._after_end or self.folder.store.in_progress()):
            self._client.stop()

    def resume(
        self, *, wait: bool = True, break_lock: bool = False, repair: bool = False, **keys: Unpack[RunKeys]
    ) -> Self:
        """Continue the run after its last committed step, as `zoray resume` does.

        Args:
            wait: Whether to show the run until it ends.
            break_lock: Whether to take the run over from a machine that has its lock and is gone.
            repair: Whether to go on from the last step before the damage, if the ledger is damaged.
            keys: Keys that do not change what is computed, as in `zoray.train`. A function may be a corrected one.

        Raises:
            ZorayError: The run cannot continue, or failed.

        Example:
            >>> run = run.resume(max_steps=8, wait=False)  # four more steps, in the background
        """
        calls.resume(self.folder, keys, wait, break_lock=break_lock, repair=repair)
        return self

    def evaluate(self, step: int | None = None, **keys: Unpack[RunKeys]) -> dict[str, float]:
        """Evaluate the weights on all held-out data, as `zoray eval` does.

        Args:
            step: Number of commits to apply. Default: the best evaluated step, or all without held-out data.
            keys: Where things are, such as `model=FOLDER`, or other held-out data: `task={"eval": rows}`.

        Returns:
            The `step`, the mean `loss`, its `standard_error`, the `count` of examples, and `accuracy` and `score`,
            which are None if the task has none. A run on rewards has `reward` too. A classification has `macro_f1`,
            and unless it is multi-label, `majority_accuracy`. Each function of `task={"metrics": [...]}` adds
            `metrics/NAME`, and `base/metrics/NAME` for the model before training.

        Example:
            >>> others = [{"prompt": f"{number} plus one is", "completion": f" {number + 1}."} for number in range(4)]
            >>> scores = run.evaluate(task={"eval": others})
            >>> scores["step"], scores["count"]
            (4, 4)
        """
        scores: dict[str, float] = calls.with_model(self._kept, "evaluate", self.folder, keys, step=step)
        return scores

    def predict(
        self,
        rows: Any,
        *,
        step: int | None = None,
        column: str | dict[str, str] | None = None,
        max_new_tokens: int | None = None,
        **keys: Unpack[RunKeys],
    ) -> list[dict[str, Any]]:
        """Return rows with the model's `prediction` and `probability`, or its `completion`, as `zoray predict` does.

        The model stays loaded until `close`. A row that the model cannot take is named in a warning, and gets None.

        Args:
            rows: A list of dicts, or of texts if the model reads one column; a path; or any data that `train` takes.
            step, keys: As in `evaluate`.
            column: The column with the model's input, if it has another name than in training. For several inputs, a
                dict from the names in training to those in `rows`.
            max_new_tokens: Most tokens of a completion. Default: a `task.max_new_tokens` that the run has set, or else
                up to the stop token or the end of the model's context.

        Example:
            >>> (row,) = run.predict([{"id": 7, "prompt": "12 plus one is"}])
            >>> list(row)
            ['id', 'prompt', 'completion']
        """
        options = {"step": step, "column": column, "max_new_tokens": max_new_tokens}
        predicted: list[dict[str, Any]] = calls.predict(self._kept, self.folder, rows, keys, **options)
        return predicted

    def export(
        self,
        to: str | os.PathLike[str],
        *,
        step: int | None = None,
        adapter: bool = False,
        trust: bool = False,
        check_base: bool = False,
        **keys: Unpack[RunKeys],
    ) -> None:
        """Write the model as a Hugging Face folder, as `zoray export` does.

        Args:
            to: A new folder, or an address in a bucket.
            step, keys: As in `evaluate`.
            adapter: Whether to write the LoRA adapter alone, and not the merged model.
            trust: Whether to load an optimizer or a task's class that the run has stored as a pickle.
            check_base: Whether an adapter's export also loads the base weights, checks them, and compares logits.

        Example:
            >>> run.export("adapter", adapter=True)
            >>> Path("adapter/adapter_model.safetensors").exists()
            True
        """
        options = {"step": step, "adapter": adapter, "trust": trust, "check_base": check_base}
        calls.call("export", self.folder, keys, to=os.fspath(to), **options)

    def model(self, step: int | None = None, **keys: Unpack[RunKeys]) -> Any:
        """Load the trained model: a `PeftModel` if the run has an adapter, and otherwise a model of transformers.

        Args:
            step, keys: As in `evaluate`.

        Example:
            >>> from peft import PeftModel
            >>> isinstance(run.model(), PeftModel)
            True
        """
        with calls.exported(self.folder, keys, step) as export:
            return export.model()

    def generate(
        self,
        prompts: str | Sequence[Any],
        *,
        step: int | None = None,
        max_new_tokens: int | None = None,
        temperature: float = 0.0,
        top_p: float = 1.0,
        stop: str | list[str] | None = None,
        seed: int | None = None,
    ) -> str | list[str]:
        """Return the completion of a prompt, or those of a list of prompts. The model stays loaded until `close`.

        Args:
            prompts: A text or a list of messages, or a list of these. If the run was trained with a chat template, a
                text is the user's message. `task.prompt` is not applied.
            step: As in `evaluate`; 0 is the base model.
            max_new_tokens: Most tokens of a completion. Default: up to the stop token or the context's end.
            temperature: 0 is greedy decoding.
            stop: Texts that end a completion. Default: `task.stop`.

        Raises:
            RunError: The model is a classifier.
            ConfigError: A prompt or an argument is refused.

        Example:
            >>> completions = run.generate(["12 plus one is", "30 plus one is"], max_new_tokens=3)
            >>> [type(completion) for completion in completions]
            [<class 'str'>, <class 'str'>]
        """
        from launch.program.rows import plain

        given = [prompts] if isinstance(prompts, str) else plain(list(prompts))
        is_chat = bool(given) and isinstance(given[0], Mapping)
        options = {"max_tokens": max_new_tokens, "temperature": temperature, "top_p": top_p, "stop": stop, "seed": seed}
        arguments = {"prompts": [given] if is_chat else given, "step": step, "options": options}
        completions: list[str] = calls.with_model(self._kept, "generate", self.folder, {}, **arguments)
        return completions[0] if is_chat or isinstance(prompts, str) else completions

    def close(self) -> None:
        """Free the model that `evaluate`, `predict` and `generate` keep loaded. The run itself is not touched.

        The end of a `with` block does the same, and so does the end of this object. A later call loads the model again.

        Example:
            >>> run.close()
        """
        self._kept.close()


def train(file: str | os.PathLike[str] | None = None, /, *, wait: bool = True, **keys: Unpack[RunKeys]) -> Run:
    """Train as `zoray train` does, and return the run (docs/python.md).

    It joins the Ray that the program has started or that `RAY_ADDRESS` names, and otherwise starts one for this run.

    Args:
        file: A run file. `keys` win over it, and a section is merged into the file's.
        wait: Whether to show the run until it ends. If False, return as soon as it has passed the first checks.
        keys: The keys of a run file. In place of the path of data there may be a list of dicts, a `datasets.Dataset`,
            a DataFrame, an Arrow table or a Ray Dataset. In place of `module:name` there may be the function or the
            class. Both are stored with the run.

    Raises:
        ZorayError: The run cannot start, or failed.
        KeyboardInterrupt: The program was interrupted. The run has stopped at its last commit, and can be resumed.

    Example:
        >>> run = zoray.train(
        ...     model=MODEL,
        ...     task={"train": rows[8:], "eval": rows[:8]},
        ...     optimizer="adamw",
        ...     max_steps=4,
        ...     lr_scheduler_type="constant",
        ...     replicas=1,
        ...     run_name="sums",
        ... )
        >>> run.status().state
        'done'
    """
    return Run.start(file, keys, wait)


def open(run: str | os.PathLike[str], output_dir: str | os.PathLike[str] = "runs") -> Run:
    """Return the `Run` for an existing run. It may have ended, or be in progress, also in another program.

    Args:
        run: Its name, the path of its folder, or its address in a bucket.
        output_dir: Folder of the runs.

    Raises:
        RunError: There is no such run.

    Example:
        >>> zoray.open("sums").history().num_rows
        4
    """
    return Run(os.fspath(run), os.fspath(output_dir), after_end=True)


def _signature_with_keys() -> inspect.Signature:
    """Return the signature of `train` with a parameter for each key. Jupyter completes these, and ignores `Unpack`."""
    signature = inspect.signature(train)
    *named, rest = signature.parameters.values()
    keys = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=...) for name in RunKeys.__annotations__]
    return signature.replace(parameters=[*named, *keys, rest])


train.__signature__ = _signature_with_keys()  # type: ignore[attr-defined]
