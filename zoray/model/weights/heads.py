"""The head of a classifier: whether the checkpoint's is kept for the run's classes, or a new one is made."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from zoray.errors import shorten
from zoray.model.weights.source import read_config
from zoray.schema.replica_keys import SourceKeys

if TYPE_CHECKING:
    from torch import nn


class HeadChoice(NamedTuple):
    """Whether the checkpoint's output layer is kept, and what the user should know about that."""

    keep: bool
    note: str | None = None


def checkpoint_classes(config: SourceKeys) -> list[str] | None:
    """Return the classes of the checkpoint's classification head in its order, or None if it has no such head.

    Raises:
        ModelError: There is no such model.
    """
    settings = read_config(config)
    id2label = settings.get("id2label")
    architectures = settings.get("architectures")
    if architectures:
        is_classifier = any(name.endswith("ForSequenceClassification") for name in architectures)
    else:
        is_classifier = bool(id2label)
    if not is_classifier:
        return None
    if not id2label:
        return default_names(settings.get("num_labels", 2))
    return [str(id2label[number]) for number in sorted(id2label, key=int)]


def choose_head(config: SourceKeys, num_labels: int | None, id2label: Mapping[int, str] | None) -> HeadChoice:
    """Keep a trained head only if the data have its classes, in its order. Without names, the count decides."""
    trained = checkpoint_classes(config)
    if trained is None or num_labels is None:
        return HeadChoice(keep=trained is not None)
    wanted = [id2label[number] for number in sorted(id2label)] if id2label else None
    if len(trained) == num_labels:
        has_names = trained != default_names(num_labels)
        if wanted is None:
            note = f"the labels are taken as the numbers of the checkpoint's classes: {_numbered(trained)}"
            return HeadChoice(keep=True, note=note if has_names else None)
        if _normalized(wanted) == _normalized(trained):
            return HeadChoice(keep=True)
        if not has_names:
            return HeadChoice(keep=True, note=f"the checkpoint's unnamed classes are taken as {_numbered(wanted)}")
    classes = shorten(wanted) if wanted else f"{num_labels} numbered classes"
    note = f"the checkpoint's head is for {shorten(trained)}; a new one is made for {classes}"
    return HeadChoice(keep=False, note=note)


def is_classifier(model: nn.Module) -> bool:
    """Return whether the model has a classification head, and not a language model's."""
    return type(model).__name__.endswith("ForSequenceClassification")


def output_layer(model: nn.Module, classes: int) -> nn.Module | None:
    """Return the last layer with an output for each class."""
    layers = reversed(list(model.modules()))
    return next((layer for layer in layers if getattr(layer, "out_features", 0) == classes), None)


def output_parameters(model: Any) -> tuple[str, ...]:
    """Return the names of the parameters of a classifier's `output_layer`."""
    layer = output_layer(model, model.config.num_labels)
    own = set() if layer is None else set(layer.parameters())
    return tuple(name for name, parameter in model.named_parameters() if parameter in own)


def default_names(count: int) -> list[str]:
    """Return the names that transformers gives to classes without any."""
    return [f"LABEL_{number}" for number in range(count)]


def _numbered(names: list[str]) -> str:
    return shorten([f"{number} = {name}" for number, name in enumerate(names)])


def _normalized(names: list[str]) -> list[str]:
    return [unicodedata.normalize("NFC", name).strip().casefold() for name in names]
