"""Finds out why a model or a tokenizer did not load, from its files where the library's error does not tell.

Files are judged only after a failure: a folder may have broken files that nothing reads.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zoray.errors import reason, shorten

SAVE_TOKENIZER = "Save the tokenizer into the folder of the model (tokenizer.save_pretrained)."

_AGAIN = "Copy or download the model again."
_ORIGINAL = "Name the model in the format of transformers, with safetensors files."
_UNREAD_FORMATS = (".gguf", ".onnx", ".h5", ".msgpack", ".ckpt")
_LFS_POINTER = b"version https://git-lfs"


class Cause(NamedTuple):
    """What is wrong, without a period, and what to do."""

    what: str
    advice: str


def cause_in_model(name: str, error: Exception) -> Cause:
    """Return why transformers did not load the settings or the weights of the model with this name or path."""
    folder = Path(name).expanduser()
    text = str(error)
    if "does not recognize this architecture" in text:
        advice = "Upgrade transformers on every machine. If its newest version lacks this type, choose another model."
        return Cause(reason(error).partition(". ")[0], advice)
    if "Should have a `model_type`" in text:
        return Cause("Its config.json has no model_type", _ORIGINAL)
    if "ignore_mismatched_sizes" in text:
        return _cause_of_shapes(folder)
    if cause := _cause_in_machine(error) or _cause_in_weights(folder, error):
        return cause
    if "SafetensorError" in type(error).__name__ or "PytorchStreamReader" in text:
        return Cause(f"A weight file is damaged: {reason(error)}", _AGAIN)
    if "weights_only" in text:
        advice = f"{_AGAIN} If it is whole, let its author save it as safetensors."
        return Cause("A weight file is damaged, or has objects whose loading would run code", advice)
    return Cause(reason(error), "Check that `transformers` can load this model.")


def cause_in_tokenizer(name: str, error: Exception) -> Cause:
    """Return why transformers did not load the tokenizer of the model with this name or path."""
    files = [file for pattern in ("*.json", "*.model", "*.txt") for file in Path(name).expanduser().glob(pattern)]
    if cause := _cause_in_machine(error) or lfs_pointers(files):
        return cause
    if isinstance(error, json.JSONDecodeError):
        return Cause(f"One of its files is damaged: {reason(error)}", _AGAIN)
    if "instantiate the backend tokenizer" in str(error):
        advice = f"{SAVE_TOKENIZER} A tokenizer.model alone needs the package sentencepiece or tiktoken."
        return Cause("It has no tokenizer.json", advice)
    return Cause(reason(error), "Check that `transformers` can load this tokenizer.")


def lfs_pointers(files: Collection[Path]) -> Cause | None:
    """Return a cause if git has cloned some of the files without their contents."""
    pointers = []
    for path in sorted(files):
        with suppress(OSError), path.open("rb") as file:
            if file.read(len(_LFS_POINTER)) == _LFS_POINTER:
                pointers.append(path)
    if not pointers:
        return None
    names = shorten([path.name for path in pointers])
    return Cause(f"Git LFS has not fetched {names}", f"Run `git lfs pull` in {pointers[0].parent}.")


def advice_for_folder(names: Collection[str]) -> str:
    """Return what to name instead of a folder that has these entries, and no config.json."""
    if any(name.startswith("checkpoint-") for name in names):
        return "Name one of its checkpoint folders."
    if "config.yaml" in names and "ledger" in names:
        return "It is a run: name the folder that `zoray export RUN --to FOLDER` writes."
    if "snapshots" in names and "blobs" in names:
        return "Name a folder below its snapshots/, or the model on the hub."
    if any(name.endswith(".gguf") for name in names):
        return f"GGUF cannot be trained. {_ORIGINAL}"
    return "Name a folder made by save_pretrained."


def advice_for_missing(missing: Collection[str], unexpected: Collection[str]) -> str:
    """Return what to do about a checkpoint that lacks some of the model's weights, and has others instead."""
    if any(".lora_" in name for name in unexpected):
        return "It has LoRA layers that are not merged. Save it after merge_and_unload(), or name the saved adapter."
    wanted = set(missing)
    for name in sorted(unexpected):
        wrapper, _, inner = name.partition(".")
        if inner in wanted:
            return f"Its names begin with `{wrapper}.`: save the model without the wrapper of torch.compile or DDP."
    return "It is damaged, or of another architecture than its config.json says."


def _cause_in_machine(error: Exception) -> Cause | None:
    """Return a cause that no file is to blame for."""
    text = str(error)
    if "trust_remote_code" in text:
        advice = "Read that code, and set trust_remote_code: true if you trust it."
        return Cause("The model comes with its own Python code", advice)
    if isinstance(error, ImportError):
        if (error.name or "").partition(".")[0] == "transformers":
            advice = "Its code is for another version of transformers. If transformers has this architecture itself, "
            return Cause(reason(error), advice + "set trust_remote_code: false.")
        if "FlashAttention" in text:
            return Cause(reason(error), "In a copy of the model, remove attn_implementation from config.json.")
        return Cause(reason(error), "Install that package on every machine of the run.")
    for inner in _chain(error):
        if getattr(inner, "errno", None) in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(inner):
            return Cause("The disk is full", "Make room, or set HF_HOME to a folder with room for the model.")
        if isinstance(inner, ConnectionError | TimeoutError) or type(inner).__module__.startswith("httpx"):
            return Cause(f"The download failed: {reason(inner)}", "Check the network and HF_TOKEN, and try again.")
    return None


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__


def _cause_in_weights(folder: Path, error: Exception) -> Cause | None:
    if "file named" in str(error):
        if others := sorted(file.name for file in folder.glob("*") if file.suffix in _UNREAD_FORMATS):
            return Cause(f"It has its weights only as {shorten(others)}", _ORIGINAL)
        return Cause("It has neither model.safetensors nor pytorch_model.bin", _ORIGINAL)
    if isinstance(error, FileNotFoundError):
        return Cause(reason(error), _AGAIN)
    return lfs_pointers(list(folder.glob("model*.safetensors")) or list(folder.glob("pytorch_model*.bin")))


def _cause_of_shapes(folder: Path) -> Cause:
    from safetensors import safe_open

    for path in folder.glob("model*.safetensors"):
        with safe_open(path, "np") as file:
            names = file.keys()
            if empty := [name for name in names if file.get_slice(name).get_shape() == [0]]:
                advice = "Gather them with DeepSpeed's zero_to_fp32.py, and save the model again."
                return Cause(f"ZeRO-3 has saved these weights without their values: {shorten(empty)}", advice)
    advice = "Use the config.json that was saved with them. After adding tokens, its vocab_size must count those."
    return Cause("Its weights have other shapes than its config.json says", advice)
