"""The questions that commands ask about a run's data, with the answers for data that need no protection."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, ClassVar

from zoray.errors import ConfigError
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.schema.section import Paths
from zoray.schema.tasks.supervised import LabelWordsTask

_ROWS = 2000
"""Rows of each data set that are read before a run starts."""


@dataclass(frozen=True)
class DataPolicy:
    """The policy of a run with one data set, which may be read, copied and quoted anywhere."""

    config: RunConfig

    # Where the data are, and what is checked before a start.

    def data_sets(self) -> list[tuple[Paths, bool]]:
        """Return the data that a command may read before the run starts, and whether each is held out."""
        task = self.config.task
        return [(task.train, False)] if task.eval is None else [(task.train, False), (task.eval, True)]

    def data_section(self) -> str:
        """Return the section of the run file that names the data of this command."""
        return "task"

    def replica_groups(self) -> int:
        """Return the number of groups of `config.replicas` replicas, each with data of its own."""
        return 1

    def check_key(self) -> None:
        """Raise ConfigError if the run needs a secret key that is missing or among a bucket's runs."""

    def check_data(self) -> None:
        """Raise DataError or ConfigError if the data cannot be trained on."""
        for paths, held_out in self.data_sets():
            self.check_rows(paths, held_out)

    def check_rows(self, paths: Paths, held_out: bool) -> None:
        """Read the first rows of a data set, and raise DataError if they do not fit the task."""
        from actors.replica.redaction import redacted_unless_terminal
        from zoray.data.forms import files_by_form
        from zoray.data.labels import number_of_label
        from zoray.data.readers.missing_column import naming_keys
        from zoray.data.source import find_files, keeps_empty_rows, read_rows

        files = find_files(paths, held_out=held_out)
        with redacted_unless_terminal(self.config):
            for form, of_form in files_by_form(self.config.task, files):
                rows = read_rows(of_form, form.columns, keep_empty=keeps_empty_rows(form))
                for cells, place in islice(naming_keys(rows, form), _ROWS):
                    if isinstance(form, LabelWordsTask):
                        number_of_label(form, cells, place)

    # Which commands may use the data.

    def check_training(self) -> None:
        """Raise ConfigError if the configuration is only for commands that read the data."""

    def check_tuning(self) -> None:
        """Raise ConfigError if `zoray tune` cannot compare trials."""
        if self.config.task.held_out is None:
            what = "Trials are compared by their held-out loss."
            raise ConfigError(what, where="task.eval", advice="Name held-out data, or set task.eval_share=0.1.")

    def check_doctor(self, on_cluster: bool) -> None:
        """Raise ConfigError if `zoray doctor` may not run trial steps on the data."""

    def check_distant_evaluation(self) -> None:
        """Raise ConfigError if what `zoray eval` and `answers` print may not pass through Ray's dashboard."""
        privacy = self.config.privacy
        if self.config.sites or (privacy and not privacy.public_eval):
            what = "The output would tell of this run's hidden data, so it is not sent through Ray's dashboard."
            raise ConfigError(what, where="--address", advice="run the command on a machine that has the data")

    def allow_held_out(self) -> list[str]:
        """Return the overrides with which a command may print held-out scores. Warn if these are secret."""
        return []

    # What may leave this machine.

    bucket_data: ClassVar[tuple[str, ...]] = ("train", "eval")
    """Keys of `task` whose local files are uploaded, and kept with the run."""

    def hidden_data(self, folder: Path) -> list[Path]:
        """Return the data on this machine that the run hides. Relative paths begin in `folder`."""
        return []

    def for_working_dir(self, moved: RunConfig, folder: Path) -> tuple[RunConfig, list[Path]]:
        """Return the configuration of a job that starts in an upload of `folder`, and the data to leave out of it.

        Args:
            moved: The configuration, with its paths inside `folder` relative to it.
        """
        return moved, []

    def kept_off_volume(self, folders: tuple[Path, ...]) -> set[Path]:
        """Return the data that `zoray upload` leaves out. Relative paths may begin in any of `folders`."""
        return set()

    def stored_error(self, error: Exception) -> str:
        """Return the text that may be stored beside the run for an error."""
        return str(error)

    # How the pods on Kubernetes reach the data.

    def check_pods(self, plain: bool) -> None:
        """Raise ConfigError if `zoray render` cannot give each pod the data that it may see, and no other."""

    def worker_groups(self, workers: dict[str, Any]) -> list[dict[str, Any]]:
        """Return the worker groups of a RayJob, from the one that is filled in for the whole run."""
        return [workers]

    def cluster_notes(self) -> list[str]:
        """Return what the cluster must provide for these groups."""
        return []

    # What the user is told.

    def describe_step(self, step: str) -> str:
        """Return the description of a step of the whole run, from that of a step on one data set."""
        return step

    def plan_report(self) -> tuple[dict[str, Any], list[str]]:
        """Return what `zoray plan` adds to its JSON, and the lines that it adds to its text."""
        return {}, []

    def extend_model_card(self, folder: RunFolder, steps: int, card: Path) -> None:
        """Add what a user of the exported model must know to its README.md. The ledger has `steps` commits."""
