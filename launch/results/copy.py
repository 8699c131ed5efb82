"""`zoray copy`: copies a run between folders and buckets."""

from __future__ import annotations

import json
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import get_args

from launch.inputs import with_inputs_in_bucket
from launch.results.stored import add_adapter_copy, open_run
from launch.terminal.console import plain_console
from zoray.errors import RunError
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import LOG, StorageError
from zoray.plurals import in_steps
from zoray.run.folder import RunFolder, Table, table_name
from zoray.run.kept_inputs import copy_of
from zoray.run.only_copy import SnapshotError, faults, secure, write_spares
from zoray.run.retention import Shelf, snapshot_place
from zoray.system import files as stores
from zoray.system import strict_json

_LINES_AT_ONCE = 10_000


def copy(run: str, to: str, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Copy a run that is not in progress to a new path or address. If that fails, nothing of the copy is left.

    Raises:
        ZorayError: The run is in progress or damaged, the place is taken, or a store fails.
    """
    source, opened, ledger = open_run(run, output_dir, overrides=overrides)
    if source.store.in_progress():
        raise RunError(f"{source.name} is in progress.", advice=f"stop it first: `zoray stop {source.reference}`")
    shelf = Shelf(source, opened)
    place = RunFolder.at(to)
    if f"{place.address}/".startswith(f"{source.address}/") or place.output_dir.endswith(":"):
        raise RunError(f"A copy cannot be at {to}.", advice="name a new folder, such as s3://BUCKET/runs/NAME")
    moved = [f"output_dir={json.dumps(place.output_dir)}", f"run_name={place.name}", "snapshot_dir=null"]
    config = source.config([*overrides, *moved])
    target = RunFolder.create(config, place.name)
    with ledger, target.store.lock():
        try:
            _copy_files(source.address, target.address, source.store.own_names)
            add_adapter_copy(target, source, opened, ledger)
            if opened.from_adapter and opened.from_adapter == copy_of(source, "adapter"):
                own = {"from_adapter": copy_of(target, "adapter"), "from_adapter_revision": None}
                config = config.model_copy(update=own)
            target.write_config(with_inputs_in_bucket(config, target.output_dir))
            _copy_files(shelf.place, target.snapshots_of(config))
            _copy_texts(source, target, ledger)
            # Not `create_ledger`: the numbers of classes have become text in the header, and would be sorted otherwise.
            target.store.write(target.store.ledger_file, ledger.stored_header)
            with target.store.open_ledger(writable=True) as copied:
                copied.fill_from(ledger)
                _copy_floor(ledger, shelf, copied, Shelf(target, config))
            target.write_state(source.read_state())
            target.store.flush()
        except BaseException as error:
            with suppress(OSError, StorageError):
                target.store.delete()
            if isinstance(error, OSError):
                raise StorageError(f"The run cannot be copied: {error}.", where=target.address) from error
            raise
    verb = "is" if ledger.next_step == 1 else "are"
    plain_console().print(f"{in_steps(ledger.next_step)} of {source.name} {verb} copied to {target.address}")


def _copy_floor(source: Ledger, source_shelf: Shelf, target: Ledger, target_shelf: Shelf) -> None:
    """Fill the floor's folder, by links to the copied snapshots where it can. Damage is copied too, with a warning."""
    floor = source.floor
    if floor is None:
        return
    for step in filter(floor.holds, floor.digests):
        try:
            secure(target.floor_folder, target_shelf.place, step, floor.digests[step], lambda: None)
        except SnapshotError:
            place = snapshot_place(source.floor_folder, step, floor.digests[step])
            _copy_files(place, f"{target.floor_folder}/step-{step}-{floor.digests[step]}")
    write_spares(target, target_shelf)
    for step, error in faults(target, target_shelf).items():
        if not faults(source, source_shelf, [step]):
            what = f"The snapshot of step {step} has not arrived whole."
            raise StorageError(what, where=error.where, advice="check that storage, and try again")
        plain_console(stderr=True).print(f"warning: {error.what}")


def _copy_files(source: str, target: str, left_out: Container[str] = ()) -> None:
    names = [name for name in stores.list_names(source) if name not in left_out and not name.startswith(".")]
    files = {file.name: file for file in stores.list_files(source)} if names else {}
    for name in names:
        if name in files:
            with stores.new_files(target) as staging:
                stores.download([files[name]], staging)
        else:
            _copy_files(f"{source}/{name}", f"{target}/{name}")


def _copy_texts(source: RunFolder, target: RunFolder, ledger: Ledger) -> None:
    def lines_of(table: Table) -> Iterator[str]:
        for row in source.scan(table):
            row.pop("head", None)
            if table == "digests" and ledger.floor_step <= row["step"] <= ledger.next_step:
                row |= target.store.head_column(ledger, row["step"])
            yield strict_json.dumps(row) + "\n"

    texts = {table_name(table): lines_of(table) for table in get_args(Table)}
    texts[LOG] = (line.decode(errors="replace").rstrip("\n") + "\n" for line in source.store.lines(LOG))
    for name, lines in texts.items():
        while batch := "".join(islice(lines, _LINES_AT_ONCE)):
            target.store.append(name, batch)
            target.store.flush()
