"""The part of `zoray plan` that shows a private run's noise. It binds the key to nothing."""

from __future__ import annotations

import secrets
from typing import Any

from zoray._privacy.account import Account, priced
from zoray._privacy.accounting import spent
from zoray._privacy.key import read_key
from zoray._privacy.randomness import Secret
from zoray.config import RunConfig
from zoray.data._private_rows import PrivateRows
from zoray.errors import ConfigError, DataError
from zoray.estimators._curator import request_of


def privacy_facts(config: RunConfig) -> dict[str, Any]:
    """Return the values of the ledger's header, the epsilon that they give, and `notes`.

    A plan needs neither the data nor the key, so what is missing or would be refused is only a note.
    """
    assert config.privacy is not None
    notes = []
    try:
        rows = PrivateRows(config)
        request = request_of(config, rows)
        notes += [_line(fault) for fault in rows.faults]
        try:
            key = read_key(config.privacy.key, request.site)
        except ConfigError as error:
            notes.append(f"{error.what} The run's count will have other noise, so its values will differ a little.")
            terms = priced(request.terms, request.count, Secret(secrets.token_bytes(32)))
        else:
            terms = Account(key, request).quote()
        epsilon = spent(terms, terms.steps)
    except (ConfigError, DataError) as error:
        # The text of a DataError may quote a cell, and the plan may run where the cluster keeps its output.
        reason = _line(error) if isinstance(error, ConfigError) else "`zoray preview` says why the data cannot be read."
        return {"notes": [*notes, f"The noise is not known. {reason}"]}
    return {**terms.published, "epsilon": epsilon, "delta": terms.delta, "notes": notes + terms.warnings}


def privacy_lines(facts: dict[str, Any]) -> list[str]:
    """Return `privacy_facts` as text."""
    lines = [f"note: {note}" for note in facts["notes"]]
    if "epsilon" not in facts:
        return lines
    return [
        f"Privacy: {facts['sums']} sums with noise multiplier {facts['noise_multiplier']:.5g} and sampling rate "
        f"{facts['sampling_rate']:.5g}, and a noised count of {facts['count']} with deviation "
        f"{facts['count_deviation']:.5g}, spend epsilon {facts['epsilon']:.3g} at delta {facts['delta']:g}.",
        *lines,
    ]


def _line(error: ConfigError | DataError) -> str:
    return f"{error.what} {error.advice or ''}".strip()
