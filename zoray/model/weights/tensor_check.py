"""Checks a checkpoint's tensors against the model that is about to get them, whatever config.json says.

transformers casts quantized codes to the model's dtype as if they were weights, and drops the scales that it does not
expect.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from torch import nn

from zoray.model.weights.heads import output_parameters
from zoray.model.weights.schemes import refuse_misreading
from zoray.model.weights.stored_tensors import Places, has_codes, rewriting, stored_shape
from zoray.schema.replica_keys import ModelKeys

WEIGHT_SCALE = re.compile(r"\.(\w*weight_\w*scale\w*|\w*_scale_inv|\w*scales|scale|q?scale_weight|absmax|SCB)$")
"""Matches the name of a weight's scale. Those of activations and of the KV cache do not matter: neither is rounded."""


@contextmanager
def checking_tensors(config: ModelKeys, replaces_head: bool = False) -> Iterator[set[str]]:
    """Check what `from_pretrained` loads during the block, after any inner `rewriting`.

    Yields:
        A set that gets the names of the tensors that are left out. Under ZeRO-3, transformers reports none.

    Raises:
        ModelError: Codes would be taken for weights, or a layer would lose its scales.
    """
    left_out: set[str] = set()

    def check(places: Places, tensors: dict[str, Any]) -> None:
        targets = {name: places.find(name)[0] for name in sorted(tensors)}
        replaced = output_parameters(places.model) if replaces_head else ()
        if fault := next(_faults(config, places.model, tensors, targets, replaced), None):
            refuse_misreading(config, fault)
        left_out.update(_unexpected(places.model, {name for name in targets if not targets[name]}))

    with rewriting(check, is_optional=True):
        yield left_out


def _unexpected(model: Any, unused: set[str]) -> set[str]:
    """Return the names of unused tensors, without those that the architecture expects to skip."""
    report = SimpleNamespace(missing_keys=set(), unexpected_keys=unused)
    model._adjust_missing_and_unexpected_keys(report)
    return set(report.unexpected_keys)


def _faults(
    config: ModelKeys,
    model: Any,
    tensors: Mapping[str, Any],
    targets: Mapping[str, str | None],
    replaced: Collection[str],
) -> Iterator[str]:
    """Yield what would go wrong with the matrices that the model uses. `targets` has their names in the model."""
    parameters = dict(model.named_parameters(remove_duplicate=False))
    scales: dict[str, list[str]] = defaultdict(list)
    for name in targets:
        # ModelOpt's AWQ has divided the weights by this factor of the inputs.
        if WEIGHT_SCALE.search(name) or name.endswith(".pre_quant_scale"):
            scales[_layer(name)].append(name)
    for name, target in targets.items():
        if target not in parameters or target in replaced or len(stored_shape(tensors[name])) < 2:
            continue
        own_scales = scales[_layer(name)]
        takes_weights = not has_codes(parameters[target]) or (config.quantization and name.endswith(".weight"))
        # A scale that is applied while loading has the target of its weight.
        if takes_weights and has_codes(tensors[name]) and all(targets[scale] != target for scale in own_scales):
            yield f"{name} has quantized values, and no quantization_config in config.json scales them"
        for scale in own_scales:
            # transformers hands those of bitsandbytes even to a layer that its scheme skips.
            is_skipped = scale.endswith((".SCB", ".absmax")) and type(parameters[target]) is nn.Parameter
            if targets[scale] is None or is_skipped:
                yield f"{scale} is a scale that no quantization_config in config.json applies"


def _layer(name: str) -> str:
    return name.rpartition(".")[0].removesuffix(".weight")  # bitsandbytes has `weight.absmax`
