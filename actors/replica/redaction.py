"""What a replica may let out of its machine: errors, warnings, figures of its data, its memory and its timing.

An ordinary run lets all out. With sites or privacy, whatever may quote the data goes to a log on the machine instead.
Texts are not searched for data. They are withheld whole, unless they come from code that has seen none.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO

from actors.transport.comparison import is_here
from actors.transport.records import Transfers
from zoray.errors import ConfigError, DataError, ModelError, ResourceError, RunError, ZorayError
from zoray.ledger.evaluation import CompletionReport, Evaluation
from zoray.ledger.header import RecordedPrivacy
from zoray.schema import RunConfig
from zoray.schema.section import listed, named
from zoray.step.rollouts.statistics import CompletionSums
from zoray.system import pulse
from zoray.system.files import cache_root, local_paths

if TYPE_CHECKING:
    from zoray.data.base import Task

_LOGGERS_WITHOUT_DATA = (
    "zoray.model.backward.determinism",
    "zoray.system.devices",
    "zoray.step.gradients.private",
    "zoray.step.loading.load",
    "zoray.step.optimizers.adamw",
    "zoray.run.snapshot",
    "zoray.step.trainables.targets",
    "zoray.spsa.update",
)

_CAUSES: dict[type[ZorayError], str] = {
    DataError: "The data are missing, or do not fit the task",
    ConfigError: "The configuration does not fit the model or the data",
    ModelError: "The model cannot run the task",
    ResourceError: "Memory has run out, or a process has ended",
    RunError: "The replica has failed",
}


class DataFacts(NamedTuple):
    """The number of training examples, their digest and mean length, and the digest of the held-out ones.

    Attributes:
        header: What a private run adds to the ledger's header.
        warnings: Warnings that have no exact fact of the data.
    """

    rows: int
    digest: str
    tokens_per_example: float
    eval_digest: str
    header: dict[str, RecordedPrivacy]
    warnings: list[str]


class Redaction:
    """Filters what one replica tells others. This one, of an ordinary run, changes nothing."""

    hides_data = False

    def errors(self) -> AbstractContextManager[None]:
        """Return a context that raises what `error` returns in place of any error."""
        return nullcontext()

    def error(self, error: Exception) -> Exception:
        """Return the error that may leave the machine in place of this one."""
        return error

    def redact_output(self) -> None:
        """Filter what this process prints, and its lines of progress, from now on."""

    def lets_out(self, logger: str, text: str) -> bool:
        """Return whether a logged warning may leave the machine."""
        return True

    def data_facts(self, task: Task[Any]) -> DataFacts:
        """Return what the coordinator may know of a task's data."""
        return DataFacts(task.train_size, task.digest, task.tokens_per_example, task.eval_digest, {}, [])

    def data_warnings(self, texts: Sequence[str]) -> Sequence[str]:
        """Return what may be said of warnings about the data."""
        return texts

    def caveats(self) -> list[str]:
        """Return a warning for each input of the run that the redaction cannot protect."""
        return []

    def completions(self, report: CompletionReport) -> CompletionReport:
        """Return what may be said of a reward's completions."""
        return report

    def statistics(self, numbers: tuple[float, ...]) -> tuple[float, ...]:
        """Return what may be said of the statistics of a pass."""
        return numbers

    def evaluation(self, evaluate: Callable[[int], Evaluation], part: int, batches: int) -> Evaluation:
        """Run a part of an evaluation that has this number of batches. `evaluate` runs one batch."""
        return evaluate(part)

    def batches_of(self, part: int, batches: int) -> Sequence[int]:
        """Return the batches whose answers a part of an evaluation scores. `batches` is the number of all."""
        return [part]

    def memory(self, sizes: dict[str, int]) -> dict[str, int]:
        """Return what may be said of the process's memory, and of the bytes that it has gathered."""
        return sizes

    def transfers(self, transfers: Transfers | None) -> Transfers | None:
        """Return what may be said of the time that passes have waited for transfers."""
        return transfers

    def pad_duration(self, step: int, seconds: float) -> None:
        """Wait until a pass that has taken `seconds` may reply."""

    def clean_up(self) -> None:
        """Delete what an unfinished step has left of the data, because the run ends."""


class _HiddenData(Redaction):
    """Lets out no row, token or completion."""

    hides_data = True

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._where: str | None = None
        self._preview = "zoray preview FILE"

    @contextmanager
    def errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            raise self.error(error) from None

    def error(self, error: Exception) -> Exception:
        """Write an error to this machine's log, and return one of its kind that says where to look."""
        if isinstance(error, ZorayError) and error.is_free_of_data:
            return error
        _keep_here("".join(traceback.format_exception(error)))
        kind = next((kind for kind in _CAUSES if isinstance(error, kind)), RunError)
        what = f"{_CAUSES[kind]}. The details may quote the data, so they stay on {os.uname().nodename}."
        paths = local_paths([*listed(self._config.task.train), *listed(self._config.task.eval)])
        if kind is DataError and (missing := [path for path in paths if not is_here(path)]):
            what += f" It has no file {named(missing)}."
        advice = f"on that machine, read {_log_path()}, or run `{self._preview}`"
        return kind(what, where=self._where, advice=advice).free_of_data()

    def redact_output(self) -> None:
        """Send all to this machine's log, because Ray serves its own log files to the whole cluster.

        Raises:
            ResourceError: The log cannot be written.
        """
        logging.getLogger("zoray.progress").addFilter(_without_figures)
        sys.stdout.flush()
        sys.stderr.flush()
        try:
            log = _open_log()
        except OSError as error:
            what = f"The replica's log cannot be written: {error.strerror}."
            advice = "set ZORAY_CACHE to a folder with room"
            raise ResourceError(what, where=str(_log_path()), advice=advice) from error
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
        sys.stdout = sys.stderr = log

    def lets_out(self, logger: str, text: str) -> bool:
        if logger.startswith(_LOGGERS_WITHOUT_DATA):
            return True
        _keep_here(text)
        return False

    def data_warnings(self, texts: Sequence[str]) -> Sequence[str]:
        """Do not even tell whether there are any."""
        _keep_here(*texts)
        return [f"warnings about the data, if there are any, stay on each replica's machine, in {_log_path()}"]

    def completions(self, report: CompletionReport) -> CompletionReport:
        """Leave out the samples, and the words of the reward functions."""
        _keep_here(*report.reasons)
        reasons = [f"{_log_path()} on {os.uname().nodename} says why"] if report.reasons else []
        return CompletionReport(report.answers, report.tokens, report.failed, report.spread, reasons)

    def statistics(self, numbers: tuple[float, ...]) -> tuple[float, ...]:
        """Leave out the hash of a completion, against which guesses could be tested."""
        return replace(CompletionSums.of(numbers), commonest=0, repeats=0).numbers() if numbers else ()


class _AtSite(_HiddenData):
    """Also names its site in errors, and lets out only the sums over all held-out examples, and none by class."""

    def __init__(self, config: RunConfig) -> None:
        super().__init__(config)
        self._where = f"site {config.site}"
        self._preview += f" site={config.site}"

    def evaluation(self, evaluate: Callable[[int], Evaluation], part: int, batches: int) -> Evaluation:
        return replace(Evaluation.total(map(evaluate, range(batches))), class_counts=None)

    def batches_of(self, part: int, batches: int) -> Sequence[int]:
        return range(batches)


class _Private(_HiddenData):
    """Also hides the exact size of the data, and the time and memory of passes, which grow with the sampled rows."""

    def data_facts(self, task: Task[Any]) -> DataFacts:
        from zoray.step.gradients.curator import Curator

        curator = Curator(self._config, task)
        header = {"privacy": curator.record}
        return DataFacts(curator.record["count"], curator.data_name, 0.0, task.eval_digest, header, curator.warnings)

    def caveats(self) -> list[str]:
        return [
            f"epsilon does not cover {file}: its bases come from exact gradients and show in the model, so the data "
            "that they were computed from must be public"
            for file in self._config.trainable_rule.files
        ]

    def memory(self, sizes: dict[str, int]) -> dict[str, int]:
        return {}

    def transfers(self, transfers: Transfers | None) -> Transfers | None:
        return None

    def pad_duration(self, step: int, seconds: float) -> None:
        """Log the true duration on this machine, and wait until it is a multiple of `privacy.pass_seconds`."""
        assert self._config.privacy is not None
        fixed = self._config.privacy.pass_seconds
        text = f"a pass of step {step + 1} took {seconds:.3f} s"
        if fixed is None:
            _keep_here(text)
            return
        end = time.perf_counter() - seconds + fixed * math.ceil(seconds / fixed)
        if seconds > fixed:
            text += ", more than privacy.pass_seconds, which others can see: raise it"
        _keep_here(text)
        with pulse.waiting(fixed):
            time.sleep(max(0.0, end - time.perf_counter()))

    def clean_up(self) -> None:
        """Delete the parts of sums, which have no noise. A key that is out of reach does not fail the run's end."""
        from zoray.privacy.key import read_key
        from zoray.privacy.parts import delete_parts
        from zoray.privacy.site_budgets import SiteFiles

        assert self._config.privacy is not None
        site = self._config.site
        try:
            delete_parts(SiteFiles(read_key(self._config.privacy.key, site).store, site))
        except ZorayError as error:
            _keep_here(f"parts of a sum may be left in the key's folder: {error}")


class _PrivateAtSite(_Private, _AtSite):
    """Hides what either of the two hides."""


def redaction_for(config: RunConfig) -> Redaction:
    """Return the redaction of a replica with this configuration."""
    if not config.hides_data:
        return Redaction()
    without_site, at_site = (_Private, _PrivateAtSite) if config.privacy else (_HiddenData, _AtSite)
    return (without_site if config.site is None else at_site)(config)


def redacted_unless_terminal(config: RunConfig) -> AbstractContextManager[None]:
    """Return `Redaction.errors` for a command that reads a run's data. Without a terminal, it may be a job's log."""
    return nullcontext() if sys.stderr.isatty() else redaction_for(config).errors()


def _without_figures(record: logging.LogRecord) -> bool:
    """Keep a line of progress on this machine. That there is one still renews the replica's timeouts."""
    _keep_here(record.getMessage())
    record.msg = "preparing the model or the data"
    record.args = ()
    return True


def _keep_here(*texts: str) -> None:
    """Write texts to this machine's log, which only this user can read."""
    # An error of a full disk would carry the withheld one along, as its context.
    with suppress(OSError), _open_log() as log:
        log.writelines(f"{datetime.now(UTC):%F %T} process {os.getpid()}: {text}\n" for text in texts)


def _log_path() -> Path:
    return cache_root() / "logs" / "replicas.log"


def _open_log() -> TextIO:
    _log_path().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return _log_path().open("a", buffering=1, encoding="utf-8", errors="backslashreplace")
