"""The Python call: `zoray.train`, `zoray.open`, and the `zoray.Run` that they return.

Example::

    run = zoray.open("sst2-7f3a")
    run.scale(12, grow=True)
    print(run.status().progress.step)
    run.wait().export("model")
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack

from actors._internal.reporting.status import RunStatus
from actors._internal.supervision.kubernetes_job import how_to_continue
from launch._internal.program import calls
from launch._internal.program.keys import RunKeys
from launch._internal.program.records import full_status, history
from launch._internal.stored.summary import stored_status
from launch._internal.watching.client import RunClient
from zoray._core.run.folder import RunFolder
from zoray.errors import RunError

if TYPE_CHECKING:
    import pyarrow

__all__ = ["Run"]  # a program's `import *` must not hide Python's `open`


class Run:
    """A run whose folder this machine can read. Its coordinator may be on another machine.

    A run in a bucket is reached through that alone. It sees a request with its next step, or within 10 seconds.

    Args:
        run: Its name, the path of its folder, or its address in a bucket.
        output_dir: Folder of the runs.
        after_end: Whether `status` and `stop` also take a run that is not in progress, as with `zoray.open`.

    Raises:
        RunError: There is no such run.
    """

    def __init__(self, run: str, output_dir: str = "runs", *, after_end: bool = False) -> None:
        self._client = RunClient(run, output_dir)
        self.folder = self._client.folder
        self._after_end = after_end
        self._generator: tuple[object, Any] | None = None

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

    @property
    def name(self) -> str:
        """Return the name that commands and `zoray.open` take."""
        return self.folder.name

    def status(self) -> RunStatus:
        """Return where the run is, and its replicas. Once it has ended, `state` and `text` say how.

        Raises:
            RunError: It is not in progress, and `after_end` is False.
            ResourceError: Its coordinator does not reply.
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
        """Show the run until it ends. An interrupt stops it at its last commit, if this program has started it.

        Raises:
            ZorayError: The run has failed.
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
        """Return a row for each step, or for each evaluation. A run on rewards has the column `reward` too."""
        return history(self.folder, table)

    def scale(self, replicas: int, memory: str | None = None, grow: bool | None = None) -> RunStatus:
        """Change the number of replicas while the run goes on. Return the status before.

        Args:
            memory: The section `memory` for replicas that start from now on, as YAML.
            grow: Whether the batch follows the replicas from now on, as with `grow: replicas`. False ends any growth,
                and returns the batch to the size in the run file. None changes nothing.

        Raises:
            ConfigError: An argument is invalid, or the run cannot grow.
            RunError, ResourceError: As in `status`; or the run is in progress under a release without growth.
        """
        calls.wait_for_coordinator(self.folder)
        return self._client.scale(replicas, memory, grow)

    def stop(self) -> None:
        """End the run at its last committed step; called twice, without comparing weights. It can be resumed.

        If this program has started the run, the call returns when its processes have ended.

        Raises:
            RunError, ResourceError: As in `status`.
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
        """
        calls.resume(self.folder, keys, wait, break_lock=break_lock, repair=repair)
        return self

    def evaluate(self, step: int | None = None, **keys: Unpack[RunKeys]) -> dict[str, float]:
        """Evaluate the weights on all held-out data, as `zoray eval` does.

        Args:
            step: Number of commits to apply. Default: all, or the best step with `load_best_model_at_end`.
            keys: Where things are, such as `model=FOLDER`, or other held-out data: `task={"eval": rows}`.

        Returns:
            The `step`, the mean `loss`, its `standard_error`, the `count` of examples, `accuracy` and `score`. A run
            on rewards has `reward` too. A classification has `macro_f1`, and unless it is multi-label,
            `majority_accuracy`.
        """
        scores: dict[str, float] = calls.call("evaluate", self.folder, keys, step=step)
        return scores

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
        """
        options = {"step": step, "adapter": adapter, "trust": trust, "check_base": check_base}
        calls.call("export", self.folder, keys, to=os.fspath(to), **options)

    def model(self, step: int | None = None, **keys: Unpack[RunKeys]) -> Any:
        """Load the trained model: a `PeftModel` if the run has an adapter, and otherwise a model of transformers.

        Args:
            step, keys: As in `evaluate`.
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
        """Return the completion of a prompt, or those of a list of prompts. The model stays loaded for the next call.

        Args:
            prompts: A text or a list of messages, or a list of these. If the run was trained with a chat template, a
                text is the user's message. `task.prompt` is not applied.
            step: As in `evaluate`; 0 is the base model.
            max_new_tokens: Most tokens of a completion. Default: 256, or what the model has room for.
            temperature: 0 is greedy decoding.
            stop: Texts that end a completion. Default: `task.stop`.

        Raises:
            RunError: The model is a classifier.
            ConfigError: A prompt or an argument is refused.
        """
        self.folder.require_ledger()
        with self.folder.store.open_ledger(quick=True) as ledger:
            weights = (step, ledger.head if step is None else None)
        if self._generator is None or self._generator[0] != weights:
            self._generator = None  # two models may not fit into memory
            with calls.exported(self.folder, {}, step) as export:
                self._generator = (weights, export.generator())
        options = {"max_tokens": max_new_tokens, "temperature": temperature, "top_p": top_p, "stop": stop, "seed": seed}
        completions: str | list[str] = self._generator[1](prompts, options)
        return completions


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
    """
    return Run.start(file, keys, wait)


def open(run: str | os.PathLike[str], output_dir: str | os.PathLike[str] = "runs") -> Run:
    """Return a run, as `zoray.train` does. It may be in progress, also in another program.

    Args:
        run: Its name, the path of its folder, or its address in a bucket.
        output_dir: Folder of the runs.

    Raises:
        RunError: There is no such run.
    """
    return Run(os.fspath(run), os.fspath(output_dir), after_end=True)


def _signature_with_keys() -> inspect.Signature:
    """Return the signature of `train` with a parameter for each key. Jupyter completes these, and ignores `Unpack`."""
    signature = inspect.signature(train)
    *named, rest = signature.parameters.values()
    keys = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=...) for name in RunKeys.__annotations__]
    return signature.replace(parameters=[*named, *keys, rest])


train.__signature__ = _signature_with_keys()  # type: ignore[attr-defined]
