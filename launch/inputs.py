"""The model, data and code of this machine that a run file names, and their paths in a bucket or on a cluster.

In a bucket they go beside the runs, into `.inputs/DIGEST/`. So runs share them, a changed file never replaces one in
use, and any cluster with a run's address can continue it.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import takewhile
from pathlib import Path

from launch.policy import policy_of
from zoray.errors import ConfigError
from zoray.ledger.store.objects import Objects, in_parallel
from zoray.run_file.no_secrets import refuse_secrets_in_code
from zoray.schema import RunConfig
from zoray.schema.section import Paths, listed
from zoray.system import files as stores
from zoray.user_code.copies import imported_files
from zoray.user_code.functions import has_module, with_models
from zoray.user_code.pickles import STUB

_DATASET_FILES = ("dataset_dict.json", "dataset_info.json", "state.json")


@dataclass(frozen=True)
class Input:
    """A model, data or code of this machine, which may be copied to where the run is.

    Attributes:
        written: Its path in the configuration.
        path: Its absolute path: a file, a folder or a pattern.
    """

    written: str
    path: Path
    find_files: Callable[[Path], list[Path]]
    is_code: bool

    @cached_property
    def files(self) -> list[Path]:
        """Return the files that the run reads of it."""
        return self.find_files(self.path)


@dataclass(frozen=True)
class _Input:
    """The `files` that are read of `path`, on their way into a bucket."""

    path: Path
    files: Sequence[Path]

    @cached_property
    def root(self) -> Path:
        """Return the folder that names in the bucket are relative to."""
        return Path(*takewhile(lambda part: "*" not in part, self.path.parent.parts))

    @cached_property
    def digest(self) -> str:
        digest = hashlib.sha256()
        for file in sorted(self.files):
            try:
                with file.open("rb") as stream:
                    digest.update(bytes(file.relative_to(self.root)) + hashlib.file_digest(stream, "sha256").digest())
            except OSError as error:
                raise ConfigError(f"The file cannot be uploaded: {error.strerror}.", where=str(file)) from error
        return digest.hexdigest()[:32]

    def name_of(self, path: Path) -> str:
        return f".inputs/{self.digest}/{path.relative_to(self.root)}"

    def upload(self, objects: Objects) -> None:
        marker = f".inputs/{self.digest}.complete"
        if objects.get(marker) is not None:
            return
        # An object is whole or absent, and its folder is named after the contents: one that is there is right.
        present = objects.sizes(f".inputs/{self.digest}")
        missing = [file for file in self.files if present.get(self.name_of(file)) != file.stat().st_size]
        size = sum(file.stat().st_size for file in missing)
        done = len(self.files) - len(missing)
        rest = f"; {done} of its {len(self.files)} files are there already" if done else ""
        print(f"uploading {self.path} to {objects.address}/.inputs: {size:,} bytes{rest}", file=sys.stderr)
        in_parallel(lambda file: objects.upload(self.name_of(file), file), missing)
        objects.put(marker, b"\n")


def with_inputs_in_bucket(config: RunConfig, runs: str, upload: bool = True) -> RunConfig:
    """Return the configuration with addresses in place of this machine's paths. For a folder of runs, nothing changes.

    Args:
        runs: Address that the run is in.
        upload: Whether to upload what is not there yet.
    """
    if not stores.is_uri(runs):
        return config

    def address(local: Input) -> str:
        source = _Input(local.path, local.files)
        if upload:
            refuse_secrets_in_code(file for file in local.files if file.suffix == ".py")
            source.upload(Objects(runs))
        return f"{runs.rstrip('/')}/{source.name_of(local.path)}"

    return with_inputs_at(config, address)


def inputs_of(config: RunConfig) -> list[Input]:
    """Return the inputs of a run that this machine has, without its hidden data."""
    inputs = []

    def noted(source: Input) -> str:
        inputs.append(source)
        return source.written

    with_inputs_at(config, noted)
    return inputs


def with_inputs_at(config: RunConfig, place: Callable[[Input], str]) -> RunConfig:
    """Return the configuration with another path for each of `inputs_of`."""

    def moved(path: str, files_of: Callable[[Path], list[Path]], is_code: bool = False) -> str:
        local = _local(path)
        return path if local is None else place(Input(path, local, files_of, is_code))

    task: dict[str, Paths] = with_models(config.task, lambda model: moved(model, _model_files))
    for key in policy_of(config).bucket_data:
        if paths := getattr(config.task, key):
            data_files = partial(_data_files, held_out=key == "eval")
            addresses = [moved(path, data_files) for path in listed(paths)]
            task[key] = addresses if isinstance(paths, list) else addresses[0]
    folder = config.task.functions_dir or "."
    if modules := [name.partition(":")[0] for name in config.functions if has_module(folder, name)]:
        task["functions_dir"] = moved(folder, partial(imported_files, modules=[*modules, STUB]), is_code=True)
    changes: dict[str, object] = {
        "model": moved(config.model, _model_files),
        "from_adapter": config.from_adapter and moved(config.from_adapter, _model_files),
        "teacher": config.teacher and moved(config.teacher, _model_files),
        "task": config.task.model_copy(update=task),
    }
    if config.trainable_rule.files:
        ((name, settings),) = vars(config.trainable).items()
        settings = settings.model_copy(update={"file": moved(settings.file, lambda file: [file])})
        changes["trainable"] = type(config.trainable)(**{name: settings})
    return config.model_copy(update=changes)


def _local(path: str) -> Path | None:
    if stores.is_uri(path):
        return None
    absolute = Path(os.path.abspath(os.path.expanduser(path)))
    return absolute if stores.exists(absolute) else None


def _model_files(folder: Path) -> list[Path]:
    from zoray.model.weights.bucket import list_files

    return [Path(file.path) for file in list_files(str(folder)) if not file.name.startswith(".")]


def _data_files(path: Path, held_out: bool) -> list[Path]:
    """Return only what is read: a folder may have other things too."""
    from zoray.data.source import find_files

    files = {Path(file.path) for file in find_files(str(path), held_out=held_out)}
    folders = {path, *(file.parent for file in files)} if path.is_dir() else set()
    return sorted(files | {folder / name for folder in folders for name in _DATASET_FILES if (folder / name).is_file()})


def paths_relative_to(folder: Path, config: RunConfig, but: Collection[str] = ()) -> RunConfig:
    """Return the configuration with the paths of model, data and functions inside `folder` relative to it.

    Args:
        but: Paths that stay as they are.
    """

    def moved(path: Paths | None) -> Paths | None:
        if isinstance(path, list):
            return [str(moved(element)) for element in path]
        if not path or path in but or not Path(path).is_relative_to(folder):
            return path
        return str(Path(path).relative_to(folder))

    def moved_model(model: str) -> str:
        path = str(moved(model))
        return path if "/" in path else f"./{path}"  # a bare name is no reward model

    paths = {key: moved(getattr(config.task, key)) for key in ("train", "eval", "functions_dir")}
    task = config.task.model_copy(update=paths | with_models(config.task, moved_model))
    if config.trainable_rule.files:
        ((name, settings),) = vars(config.trainable).items()
        section = type(config.trainable)(**{name: settings.model_copy(update={"file": moved(settings.file)})})
        config = config.model_copy(update={"trainable": section})
    models = {key: moved(getattr(config, key)) for key in ("model", "from_adapter", "teacher")}
    return config.model_copy(update={**models, "task": task})


def with_cluster_paths(config: RunConfig, config_path: str) -> RunConfig:
    """Return the configuration with its paths relative to the folder of its file, or else to the working directory."""
    for folder in (Path(config_path).resolve().parent, Path.cwd()):
        config = paths_relative_to(folder, config)
    return config


def local_files(config: RunConfig, config_path: str) -> dict[str, Path]:
    """Return the model, data and modules of functions that exist on this machine, by their paths on a cluster.

    A path may be a folder or a pattern. It stays absolute if `with_cluster_paths` leaves it so.
    """
    moved = with_cluster_paths(config, config_path)
    files = {there: Path(here) for here, there in zip(config.files, moved.files, strict=True) if stores.exists(here)}
    folders = [(Path(config_path).parent, Path()), (Path.cwd(), Path())]
    if config.task.functions_dir and moved.task.functions_dir:
        folders.insert(0, (Path(config.task.functions_dir), Path(moved.task.functions_dir)))
    for module in _own_modules(config):
        for folder_here, folder_there in folders:
            if (folder_here / module).is_file():
                files[str(folder_there / module)] = folder_here / module
                break
    return files


def _own_modules(config: RunConfig) -> list[str]:
    """Return the files of the user's functions, such as `my/rewards.py` for `my.rewards:length`."""
    modules = [function.partition(":")[0] for function in config.functions if ":" in function]
    return [module.replace(".", "/") + ".py" for module in modules if not module.startswith("zoray.")]
