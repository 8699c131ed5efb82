"""Where transformers puts the tensors of a checkpoint, and a way to change them before it does."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from zoray.errors import ModelError
from zoray.system.borrowed import wrapping

_LOADERS = ("convert_and_load_state_dict_in_model", "_load_state_dict_into_zero3_model")
"""The functions of transformers, one of which fills a model."""


class Places:
    """The names that a model has for the tensors of its checkpoint.

    Args:
        conversions: transformers' renamings and converters. By default those of the architecture.
    """

    def __init__(self, model: Any, conversions: Sequence[Any] | None = None) -> None:
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import WeightConverter, WeightRenaming

        conversions = conversions or get_model_conversion_mapping(model)
        self.model = model
        self.converters = [entry for entry in conversions if isinstance(entry, WeightConverter)]
        self._renamings = [entry for entry in conversions if isinstance(entry, WeightRenaming)]
        self._tensors = model.state_dict() | dict(model.named_buffers())

    def find(self, stored: str) -> tuple[str | None, str | None]:
        """Return a stored tensor's name in the model if it has a place, and its converter's pattern if it has one."""
        from transformers.core_model_loading import rename_source_key

        prefix = self.model.base_model_prefix
        name, pattern = rename_source_key(stored, self._renamings, self.converters, prefix, self._tensors)
        if name in self._tensors:
            return name, pattern
        return stored if stored in self._tensors else None, None


def stored_shape(tensor: Any) -> tuple[int, ...]:
    """Return the shape of a tensor, or of a slice of safetensors, without reading it."""
    return tuple(tensor.get_shape() if hasattr(tensor, "get_shape") else tensor.shape)


def has_codes(tensor: Any) -> bool:
    """Return whether a tensor, or a slice of safetensors, has integers, or floats of at most 8 bits."""
    if hasattr(tensor, "get_dtype"):
        return tensor.get_dtype() not in ("BF16", "F16", "F32", "F64")
    return not tensor.dtype.is_floating_point or tensor.dtype.itemsize == 1


@contextmanager
def rewriting(rewrite: Callable[[Places, dict[str, Any]], None], is_optional: bool = False) -> Iterator[None]:
    """Let a function change the meta-device model and the stored tensors, when `from_pretrained` has both.

    A stored tensor is a slice of safetensors, or has `shape` and `dtype`. It gives its values when indexed with `...`.

    Args:
        is_optional: Whether the model is right without the function.

    Raises:
        ModelError: The function is not optional, and this version of transformers has given it no turn.
    """
    has_run = False

    def load_rewritten(load: Any, model: Any, state_dict: dict[str, Any], load_config: Any, **others: Any) -> Any:
        nonlocal has_run
        has_run = True
        rewrite(Places(model, load_config.weight_mapping), state_dict)
        return load(model, state_dict, load_config, **others)

    loss = "the checkpoint's tensors may not be checked before they are loaded"
    names = [f"transformers.modeling_utils:{name}" for name in _LOADERS]
    with ExitStack() as patches:
        wrapped = [patches.enter_context(wrapping(name, partial(partial, load_rewritten), loss)) for name in names]
        yield
    if None in wrapped and not (has_run or is_optional):
        what = "This version of transformers does not let Zoray read this checkpoint as the run needs it."
        raise ModelError(what, where="model", advice="install the version of transformers that constraints.txt names")
