"""The policy of a run with differential privacy (docs/privacy.md), and `zoray keygen`, which makes its key.

The accountant is imported late: every command that starts a run imports this module.
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from launch.policy.base import DataPolicy
from launch.policy.site_access import SitePolicy
from launch.policy.uploads import local_matches
from zoray.errors import ConfigError, DataError
from zoray.ledger.header import Header
from zoray.ledger.store.salvage import open_salvaged
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.schema.privacy import PrivacyConfig
from zoray.schema.section import listed
from zoray.schema.sites import NAME_ADVICE, SiteConfig, is_site_name
from zoray.system.files import is_uri, local_paths


class PrivatePolicy(DataPolicy):
    """Lets only the run itself spend its budget, and keeps its data away from whoever may read the run."""

    bucket_data = ("eval",)

    @property
    def _privacy(self) -> PrivacyConfig:
        assert self.config.privacy is not None
        return self.config.privacy

    def check_key(self) -> None:
        from zoray.privacy.key import read_key

        self._check_key_place()
        read_key(self._privacy.key)

    def check_data(self) -> None:
        from actors.replica.redaction import redacted_unless_terminal
        from zoray.data.private_rows import PrivateRows

        super().check_data()
        with redacted_unless_terminal(self.config):
            PrivateRows(self.config).check()

    def check_tuning(self) -> None:
        super().check_tuning()
        what = "A private run cannot be tuned: each trial would spend its budget again."
        raise ConfigError(what, where="privacy", advice="Tune a run file with similar public data, and no privacy.")

    def check_doctor(self, on_cluster: bool) -> None:
        what = "The doctor's trial steps would spend a private run's budget."
        advice = "Leave the run file out, or add privacy=null and name public data."
        raise ConfigError(what, where="privacy", advice=advice)

    def allow_held_out(self) -> list[str]:
        if not self._privacy.public_eval:
            print("note: epsilon does not cover this output. Keep it as secret as the data.", file=sys.stderr)
        return ["privacy.public_eval=true"]

    def for_working_dir(self, moved: RunConfig, folder: Path) -> tuple[RunConfig, list[Path]]:
        hidden = self.hidden_data(folder)
        if not hidden:
            return moved, []
        key = os.path.expanduser(self._privacy.key or "")
        has_no_other_way = key and not all(_on_one_volume(key, path) for path in hidden)
        if has_no_other_way and moved.task.train != self.config.task.train:
            print(
                "warning: the private data are uploaded, and whoever can use Ray's dashboard can read them. Better put "
                "them beside privacy.key, and name them by their path on the cluster",
                file=sys.stderr,
            )
            return moved, []
        # The cluster must have the key at its path here, and so has the other files of that volume.
        task = moved.task.model_copy(update=self._private_data())
        return moved.model_copy(update={"task": task}), hidden

    def kept_off_volume(self, folders: tuple[Path, ...]) -> set[Path]:
        """Return nothing, because the run reads its data from the volume. Warn of that."""
        if any(map(self.hidden_data, folders)):
            warning = "the private data go to the cluster's volume, where whoever can mount it can read them"
            print(f"warning: {warning}", file=sys.stderr)
        return set()

    def stored_error(self, error: Exception) -> str:
        return "the run is private, so only the job's output has the message"

    def plan_report(self) -> tuple[dict[str, Any], list[str]]:
        facts = self._noise()
        lines = [f"note: {note}" for note in facts["notes"]]
        if "epsilon" in facts:
            rates = f"{facts['sampling_rate']:.5g}"
            if "schedule" in facts:
                rates = ", then ".join(f"{part['sampling_rate']:.5g} for {part['sums']}" for part in facts["schedule"])
            summary = (
                f"Privacy: {facts['sums']} sums with noise multiplier {facts['noise_multiplier']:.5g} and sampling "
                f"rate {rates}, and a noised count of {facts['count']} with deviation "
                f"{facts['count_deviation']:.5g}, spend epsilon {facts['epsilon']:.3g} at delta {facts['delta']:g}."
            )
            lines.insert(0, summary)
        return {"privacy": facts}, lines

    def extend_model_card(self, folder: RunFolder, steps: int, card: Path) -> None:
        """State the guarantee. If the metrics lack steps, the budget is the bound of epsilon."""
        privacy = self._privacy
        row = folder.last("steps")
        spent = row.get("epsilon", privacy.epsilon) if row and row["step"] + 1 >= steps else privacy.epsilon
        text = (
            "\n## Differential privacy\n\n"
            f"This model was fine-tuned with (ε, δ)-differential privacy for {self._unit()}, added or removed: "
            f"ε = {spent:g} of a budget of {privacy.epsilon:g}, and δ = {privacy.delta:g}. The run had Poisson "
            f"sampling, a clip of {privacy.clip:g} for each {'such unit' if privacy.unit else 'example'}, Gaussian "
            "noise, and the PRV accountant. The base model's training data, held-out data, and runs with other keys "
            "are not covered.\n"
        )
        if self.config.trainable_rule.files:
            text += (
                "\nThe adapter's bases came from a file, and the guarantee does not cover the data that they were "
                "computed from.\n"
            )
        with open_salvaged(folder.store) as ledger:
            text += _mechanisms(ledger.header)
        with card.open("a", encoding="utf-8") as file:
            file.write(text)

    def _check_key_place(self) -> None:
        """Refuse a key among the runs of a bucket, which guests read. A folder may well be its owner's alone."""
        from zoray.privacy.key import check_key_place, exposure

        key = self._privacy.key
        for name, place in (("output_dir", self.config.output_dir), ("snapshot_dir", self.config.snapshot_dir)):
            if place and is_uri(place):
                check_key_place(key, {name: place})
            elif what := exposure(key, name, place):
                print(f"warning: {what} Never hand on that whole folder, nor share it with guests.", file=sys.stderr)

    def _private_data(self) -> dict[str, Any]:
        """Return the keys of `task` that name private data, with their values."""
        task = self.config.task
        return {"train": task.train} if self._privacy.public_eval else {"train": task.train, "eval": task.eval}

    def hidden_data(self, folder: Path) -> list[Path]:
        return local_matches([path for paths in self._private_data().values() for path in listed(paths)], folder)

    def _unit(self) -> str:
        """Return what the guarantee protects, in Markdown."""
        if not self._privacy.unit:
            return "one row"
        column = re.sub(r"([!-/:-@\[-`{-~])", r"\\\1", " ".join(self._privacy.unit.split()))
        return f'all rows with one value of the column "{column}"'

    def _noise(self) -> dict[str, Any]:
        """Return the values of the ledger's header, the epsilon that they give, and `notes`.

        A plan needs neither the data nor the key, so what is missing or would be refused is only a note. It binds the
        key to nothing.
        """
        from zoray.data.private_rows import PrivateRows
        from zoray.privacy.account import Account, priced
        from zoray.privacy.accounting import spent
        from zoray.privacy.key import read_key
        from zoray.privacy.randomness import Secret
        from zoray.step.gradients.curator import request_of

        notes = []
        try:
            rows = PrivateRows(self.config)
            request = request_of(self.config, rows)
            notes += [_line(fault) for fault in rows.faults]
            try:
                key = read_key(self._privacy.key, request.site)
            except ConfigError as error:
                notes.append(f"{error.what} The run's count will have other noise, so its values will differ a little.")
                terms = priced(request.terms, request.count, Secret(secrets.token_bytes(32)))
            else:
                terms = Account(key, request).quote()
            epsilon = spent(terms, terms.steps)
        except ConfigError as error:
            return {"notes": [*notes, f"The noise is not known. {_line(error)}"]}
        except DataError:  # its text may quote a cell, and the plan may run where the cluster keeps its output
            return {"notes": [*notes, "The noise is not known. `zoray preview` says why the data cannot be read."]}
        return {**terms.published, "epsilon": epsilon, "delta": terms.delta, "notes": notes + terms.warnings}


class PrivateSitePolicy(SitePolicy, PrivatePolicy):
    """Each site has its own key beside its data, so only its replicas check the two."""

    _read_only = False  # replicas charge the budget beside the key

    def check_key(self) -> None:
        self._check_key_place()

    def check_data(self) -> None:
        pass

    def _on_volume(self, site: SiteConfig) -> list[str]:
        return super()._on_volume(site) + local_paths(listed(self._privacy.key))

    def _unit(self) -> str:
        return f"{super()._unit()} at one site"


def _on_one_volume(key: str, data: Path) -> bool:
    return os.path.isdir(key) and os.stat(key).st_dev == data.stat().st_dev


def _line(error: ConfigError | DataError) -> str:
    return f"{error.what} {error.advice or ''}".strip()


def _mechanisms(header: Header) -> str:
    """Return a table from which epsilon can be computed. It is empty if the header lacks the values."""
    records = {site: facts.get("privacy") for site, facts in header.get("sites", {}).items()}
    rows = [
        f"| {data} | {record['noise_multiplier']} | {part['sampling_rate']} | {part['sums']} | {record['count']} "
        f"| {record['count_deviation']} |\n"
        for data, record in (records or {"all": header.get("privacy")}).items()
        if record
        for part in record.get("schedule", [record])
    ]
    if not rows:
        return ""
    return (
        "\nThe budget pays for one Gaussian count of each data set, and for these subsampled Gaussian sums. A run that "
        "ended early has made fewer.\n\n"
        "| data | noise multiplier | sampling rate | sums | noised count | deviation of the count |\n"
        "|---|---|---|---|---|---|\n" + "".join(rows)
    )


def keygen(place: str, sites: Sequence[str], epsilon: float | None, delta: float | None) -> None:
    """Make a secret key, and print how to train with it. `zoray keygen --help` describes the arguments."""
    from zoray.privacy.key import make_key

    for site in sites:
        if not is_site_name(site):
            raise ConfigError(f"{site!r} cannot be the name of a site.", where="--site", advice=NAME_ADVICE)
    limits = {name: value for name, value in (("epsilon", epsilon), ("delta", delta)) if value is not None}
    try:
        privacy = PrivacyConfig.model_validate({"epsilon": 1.0} | limits)
    except ValidationError as error:
        fault = error.errors()[0]
        name = fault["loc"][0]
        what = f"No run can have {name} {fault['input']:g}."
        raise ConfigError(what, where=f"--{name}", advice=f"{fault['msg']}.") from None
    # A limit of epsilon means nothing without one of delta, so that gets its default.
    key = make_key(place, list(dict.fromkeys(sites)), epsilon, privacy.delta if limits else None)
    print(f"Keep it as secret as the data, and never copy it. Train with {shlex.quote(f'privacy.key={key}')}")
