"""The files of this machine that a configuration names, and their paths on a cluster."""

from __future__ import annotations

from pathlib import Path

from zoray._core.schema import RunConfig
from zoray._core.schema.section import Paths
from zoray._core.system.files import exists


def paths_relative_to(folder: Path, config: RunConfig) -> RunConfig:
    """Return the configuration with the paths of model, data and functions inside `folder` relative to it."""

    def moved(path: Paths | None) -> Paths | None:
        if isinstance(path, list):
            return [str(moved(element)) for element in path]
        return str(Path(path).relative_to(folder)) if path and Path(path).is_relative_to(folder) else path

    paths = {key: moved(getattr(config.task, key)) for key in ("train", "eval", "functions_dir")}
    task = config.task.model_copy(update=paths)
    if config.trainable_rule.files:
        ((name, settings),) = vars(config.trainable).items()
        section = type(config.trainable)(**{name: settings.model_copy(update={"file": moved(settings.file)})})
        config = config.model_copy(update={"trainable": section})
    return config.model_copy(update={"model": moved(config.model), "teacher": moved(config.teacher), "task": task})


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
    files = {there: Path(here) for here, there in zip(config.files, moved.files, strict=True) if exists(here)}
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
