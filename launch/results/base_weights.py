"""Checks the base weights of a run whose adapter is replayed without them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from launch.results import stored
from launch.terminal.console import plain_console
from zoray.errors import ModelError, ResourceError
from zoray.ledger.log import Ledger
from zoray.model.weights.bucket import is_downloaded
from zoray.model.weights.mapped import weights_in_files
from zoray.model.weights.source import find, model_file
from zoray.run.folder import RunFolder
from zoray.run.identity import check_base
from zoray.schema import RunConfig
from zoray.step.loading.base_digest import digest_from_files
from zoray.system import files
from zoray.upload_names import with_submitted_names


def check_base_weights(folder: RunFolder, config: RunConfig, ledger: Ledger, overrides: Sequence[str]) -> bool:
    """Check the base weights if they can be read, and return whether that was done. Only an override downloads them.

    Raises:
        LedgerError: The run began with other weights.
    """
    is_named = any(override.partition("=")[0].strip() in ("model", "revision") for override in overrides)
    scratch = scratch_folder(config, files.cache_root())
    try:
        if not _has_weights(config, may_download=is_named):
            return False
        plain_console().print(f"checking the weights of {with_submitted_names(files.shown(config.model))}")
        scratch.mkdir(parents=True, exist_ok=True)
        if not _files_match(folder, config, ledger, scratch):
            on_cpu = config.model_copy(update={"gpus_per_replica": 0}) if config.quantization else config
            with weights_in_files(scratch):
                check_base(ledger.header, stored.base_replica(folder, on_cpu, ledger), str(ledger.path))
        return True
    except ModelError as error:
        why = error.what
    except (OSError, ResourceError) as error:
        why = f"{error.__cause__ or error}. Set ZORAY_CACHE to a folder with room for the model."
    plain_console(stderr=True).print(f"warning: the base model's weights are not checked: {why}")
    return False


def scratch_folder(config: RunConfig, default: Path) -> Path:
    """Return where weights wait: on the run's fast disk if this machine has it, else in the default folder."""
    fast = Path(config.memory.nvme_path).expanduser() if config.memory.nvme_path else None
    return fast if fast and fast.is_dir() else default


def _has_weights(config: RunConfig, may_download: bool) -> bool:
    """Return whether there are weights to check. A folder may hold only a model's settings and its tokenizer."""
    source = find(config.model_keys, weights=may_download or is_downloaded(config.model))
    if may_download and "revision" in source:
        return True
    settings = model_file(source, "config.json")
    assert settings is not None
    return any(settings.parent.glob("*.safetensors")) or any(settings.parent.glob("pytorch_model*.bin"))


def _files_match(folder: RunFolder, config: RunConfig, ledger: Ledger, scratch: Path) -> bool:
    """Return whether the files give the recorded digest as they are, which saves loading them as a replica does."""
    replica = None if config.engine_rule.is_external else stored.replica_without_base(folder, config, ledger)
    digest = replica and digest_from_files(config.model_keys, replica.model, stored.labels_of(ledger), scratch)
    return digest is not None and f"{digest:016x}" == ledger.header["identity"]["base"]
