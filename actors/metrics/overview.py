"""What tells runs apart in `zoray list` and on the pages: the date, the model, the held-out result, and the keys."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any

from actors.metrics.public import public_keys
from actors.metrics.status import Progress
from zoray.ledger.evaluation import metrics_in
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import as_submitted, with_texts
from zoray.system.files import shown


def overview(folder: RunFolder, progress: Progress, config: Mapping[str, Any]) -> dict[str, str | None]:
    """Return the texts `date`, `model` and `held_out`, each None if it is not known. `config` has the run's keys."""
    model = config.get("model")
    return {
        "date": _date(folder),
        "model": _as_given(model) if isinstance(model, str) else None,
        "held_out": _held_out(folder.last("evaluations") or {}, progress),
    }


def flatten(config: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the dotted keys of a configuration that are set, with their values as a page may show them."""
    return _flatten(public_keys(config), "")


def _flatten(section: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, stored in section.items():
        if isinstance(stored, Mapping) and stored:
            yield from _flatten(stored, f"{prefix}{key}.")
        elif stored is not None:
            value = with_texts(stored, _as_given)
            is_plain = isinstance(value, str) and value.isprintable()
            yield f"{prefix}{key}", value if is_plain else json.dumps(value, default=str)


def _as_given(text: str) -> str:
    """Return an uploaded path as its user has named it, and a URI without credentials."""
    return shown(as_submitted(text))


def _date(folder: RunFolder) -> str | None:
    """Return when the run ended, or else when its last coordinator began. A head may be in another time zone."""
    try:
        return f"{datetime.fromisoformat(folder.read_state()['at']).astimezone():%Y-%m-%d %H:%M %Z}"
    except (KeyError, TypeError, ValueError):
        return None


def _held_out(evaluation: Mapping[str, Any], progress: Progress) -> str | None:
    if evaluation.get("loss") is None:
        return None
    scores = [
        sums.text + _error(sums.standard_error if sums.mean is not None else None) for sums in metrics_in(evaluation)
    ]
    text = ", ".join([*scores, progress.metric.text(evaluation["loss"]) + _error(evaluation.get("standard_error"))])
    if (accuracy := evaluation.get("accuracy") or 0) > 0:
        error = math.sqrt(max(0, accuracy * (1 - accuracy)) / max(1, evaluation.get("count", 1)))
        text += f", {accuracy:.1%}{_error(error, '.1%')} right"
    if evaluation.get("score"):
        text += f", score {evaluation['score']:.4f}"
    return text if evaluation["step"] == progress.step else f"{text} at step {evaluation['step']}"


def _error(error: float | None, form: str = ".4f") -> str:
    """Format a standard error. Without it, a difference between two runs says little."""
    return f" ± {error:{form}}" if error and math.isfinite(error) else ""
