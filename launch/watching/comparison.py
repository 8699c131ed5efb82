"""In what runs differ: their keys, and the content of their inputs. Each submitted run has its own copy of those."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from actors.metrics.overview import flatten
from launch.stored.code import stored_keys
from zoray.errors import LedgerError
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import INPUTS, KEPT, within_upload

_PLACES = ("run_name", "output_dir")
"""Keys that say where a run is, and not how it trains."""

_CONTENTS = {
    "model": "(initial weights)",
    "task.train": "(training tokens)",
    "task.eval": "(held-out tokens)",
    "task.functions_dir": "(code)",
}
"""For each key that names an input, the label of the digest of its content."""


def flat_keys(folder: RunFolder) -> dict[str, str]:
    """Return a run's configuration as texts by dotted keys, and the digests of its inputs, as far as it has them."""
    config = stored_keys(folder)
    digests = {"task.eval": (folder.last("evaluations") or {}).get("data", "")}
    if isinstance(task := config.get("task"), dict) and task.get("functions_dir"):
        digests["task.functions_dir"] = _code_digest(folder, str(task["functions_dir"]))
    if folder.store.has_ledger():
        # The run's status reports a damaged ledger.
        with suppress(LedgerError), folder.store.open_ledger(quick=True) as ledger:
            identity = ledger.header["identity"]
            digests |= {"model": identity["base"], "task.train": identity["data"]}
    return dict(flatten(config)) | {_CONTENTS[key]: digest for key, digest in digests.items() if digest}


def differences(configs: Sequence[Mapping[str, str]]) -> list[list[str]]:
    """Return a row for each key in which the runs' `flat_keys` differ: the key, and then each run's value.

    Inputs of equal content do not differ, whatever their names. Those with one name and other contents show digests.
    """
    keys = dict.fromkeys(key for config in configs for key in config if key not in _PLACES)
    values = {key: [config.get(key, "-") for config in configs] for key in keys}
    differing = {key: row for key, row in values.items() if len(set(row)) > 1}
    for key, content in _CONTENTS.items():
        is_known = all(content in config for config in configs)
        if is_known and content not in differing:
            differing.pop(key, None)
        elif not is_known or key in differing:
            differing.pop(content, None)
    return [[key, *row] for key, row in differing.items()]


def _code_digest(folder: RunFolder, functions_dir: str) -> str:
    """Return the digest of a run's own copy of its code, or an empty text. Other files may have changed since."""
    relative = within_upload(functions_dir)
    copy = Path(functions_dir if relative is None else folder.store.locate(f"{KEPT}/{relative}"))
    files = sorted(copy.rglob("*.py")) if copy.is_relative_to(folder.store.locate(INPUTS)) else []
    contents = (bytes(file.relative_to(copy)) + sha256(file.read_bytes()).digest() for file in files)
    return sha256(b"".join(contents)).hexdigest()[:16] if files else ""
