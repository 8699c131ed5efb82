"""Writes a trained model or its adapter, loads it again, and compares it with the trained model."""

from __future__ import annotations

import gc
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import xxhash
from safetensors.torch import load_file
from torch import nn

from zoray.errors import ModelError, NumericsError, ZorayError, reason, shorten
from zoray.model.forward.packed_weights import unpack_parameters
from zoray.model.weights.adapter_source import leaves_adapter_out, only_whole_weights
from zoray.model.weights.base_settings import copy_processor, copy_tensors, save_model, unloaded_names
from zoray.model.weights.bnb import (
    eight_bit_layers,
    prequantized_dtype,
    quantized_layers,
    unrounded_activations,
)
from zoray.model.weights.checkpoint import load_checkpoint, load_export, meta_model
from zoray.model.weights.checks import describe_loading
from zoray.model.weights.experts import experts_to_quantize, has_only_experts_quantized
from zoray.model.weights.hub_kernels import format_of
from zoray.model.weights.mapped import bytes_of, move_to_cpu
from zoray.model.weights.outputs import difference, moved, sample_batch, tolerance
from zoray.model.weights.placeholders import load_placeholders
from zoray.model.weights.prequantized import drop_format
from zoray.model.weights.quiet import quiet
from zoray.model.weights.scales import use_checkpoint_dtype
from zoray.model.weights.schemes import COMPRESSED_TENSORS
from zoray.model.weights.source import find, read_config
from zoray.model.weights.target_names import fused_experts
from zoray.run.model_card import Usage, quantization_code, write_adapter_card, write_model_card
from zoray.schema import RunConfig
from zoray.schema.replica_keys import ModelKeys
from zoray.step.loading.adapter import move_trained
from zoray.step.loading.load import without_store
from zoray.step.trainables import make_trainable
from zoray.system.devices import out_of_memory

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_LARGE_MODEL_BYTES = 1 << 26
"""Size above which freeing a model is worth a garbage collection, which takes half a second."""

_SHARD_SIZE = "2GB"
"""Size of a weight file, unless one block is larger. Converting its tensors may take as much memory."""

_OF_A_FORMAT = re.compile(r"\.(weight[._]|(SCB|input_scale|input_zero_point|qweight|qzeros|scales|g_idx)$)")
"""Matches the tensors that a quantized layer has in place of its weight, or beside it."""


class Comparison(NamedTuple):
    """Mean absolute differences from the trained model's logits: of the export's, and of the base model's."""

    error: float
    effect: float


class _Logits(NamedTuple):
    """A model's logits as it runs, and with `unrounded_activations`. They differ only for 8-bit layers."""

    actual: torch.Tensor
    unrounded: torch.Tensor


class Export:
    """One export: made at step 0, then `write` with the trained model, then `check`.

    Args:
        base: The run's model before the first commit.
        labels: The arguments `num_labels` and `id2label` of `load_model`.
        has_base: Whether the model has its frozen weights. An adapter needs none, but its logits do.
        usage: What the card says besides how to load the model.

    Attributes:
        notes: Sentences for the user, after `write`, on how the export differs from the base model or must be loaded.
    """

    def __init__(
        self,
        config: RunConfig,
        tokenizer: PreTrainedTokenizerBase,
        base: nn.Module,
        adapter: bool,
        labels: Mapping[str, Any],
        has_base: bool = True,
        usage: Usage | None = None,
    ) -> None:
        self._usage = usage or Usage()
        self._tokens = _sample_tokens(tokenizer)
        self.notes: list[str] = []
        self._keys = without_store(config).model_keys
        self._adapter = adapter
        self._labels = labels
        self._trainable = make_trainable(config)
        self._is_large = sum(parameter.nbytes for parameter in base.parameters()) > _LARGE_MODEL_BYTES
        self._has_base = has_base
        self._can_run = has_base and not config.engine_rule.is_external
        self._compared_logits = self._trainable.compared_logits(base)
        self._batch = sample_batch(self._keys, tokenizer, self._trainable.inner_model(base))
        dtype = prequantized_dtype(self._trainable.inner_model(base))  # with `Trait.STORED_FORMAT`, that of the files
        self._dtype = str(dtype or self._keys.dtype).removeprefix("torch.")
        self._base_logits = self._logits(base) if self._can_run else None

    @property
    def merges_adapter(self) -> bool:
        """Return whether an adapter is added to the weights, which `--adapter` would write as it is."""
        rules = self._keys.trainable_rule
        return rules.is_adapter and not rules.trains_scales and not self._adapter

    def write(self, model: Any, folder: Path) -> None:
        """Save the trained model into a folder. The model is changed, and of no use afterwards.

        Raises:
            ModelError: Its adapter cannot be merged.
        """
        self._trained_logits = self._logits(model) if self._can_run else None
        with quiet():
            if self._adapter:
                if not self._has_base:
                    move_trained(model, "cpu")
                inner: Any = self._trainable.inner_model(model)
                base = inner.get_base_model() if hasattr(inner, "get_base_model") else inner
                self._note_class(base)
                revision = find(self._keys, weights=False).get("revision")
                self._weights = _digests(self._trainable.save_adapter(model, folder, revision))
                self._write_adapter_card(base, folder)
            else:
                unpack_parameters(model)
                model = self._merged(model)
                if self.merges_adapter and model.dtype == torch.float32 and self._dtype != "float32":
                    self.notes.append(
                        f"the model is written in float32, because {self._dtype} would round "
                        "away part of what was learned: load it in float32 too, or export with --adapter"
                    )
                drop_format(model)
                _restore_settings(model, self._keys)
                self._weights = _digests(_weights_of(model))
                if self._keys.trainable_rule.trains_scales:
                    use_checkpoint_dtype(model, self._keys)
                self.notes += save_model(self._keys, model, folder, _SHARD_SIZE)
                self._add_unloaded(model, folder)
                write_model_card(self._keys, model, folder, self.notes, self._usage)
        copy_processor(self._keys, folder)

    def check(self, folder: Path) -> Comparison | None:
        """Load what was written, and compare it. Drop the trained model first: both may not fit into memory.

        Returns:
            How close the logits are; None without the base weights, where only the adapter's can be compared.

        Raises:
            NumericsError: The export cannot be loaded, or is not the trained model.
        """
        if self._is_large:
            gc.collect()  # a replica refers to itself, so only this frees its model
        try:
            model, weights = self._load(folder)
            logits = None if model is None else self._logits(model)
        except Exception as error:
            if isinstance(error, ZorayError) or out_of_memory(error):
                raise
            raise self._refusal(f"it cannot be loaded again: {reason(error)}") from error
        loaded = _digests(weights)
        changed = [name for name, digest in self._weights.items() if loaded.get(name) != digest]
        if changed:
            raise self._refusal(f"loaded again, it has other weights in {shorten(changed)}")
        if logits is None or self._trained_logits is None or self._base_logits is None:
            return None
        trained = self._trained_logits
        distance = difference(logits.unrounded, trained.unrounded)
        allowed = tolerance(trained.unrounded, self._dtype)
        if not distance <= allowed:
            raise self._refusal(f"its logits differ by {distance:.2g}, and rounding explains {allowed:.2g}")
        effect = difference(self._base_logits.unrounded, trained.unrounded)
        return Comparison(difference(logits.actual, trained.actual), effect)

    def check_tokenizer(self, load: Callable[[], PreTrainedTokenizerBase]) -> PreTrainedTokenizerBase:
        """Return the exported tokenizer, which `load` reads.

        Raises:
            NumericsError: It cannot be loaded, or makes other tokens of a text than the run's.
        """
        try:
            tokenizer = load()
            if _sample_tokens(tokenizer) == self._tokens:
                return tokenizer
            fault = "gives other tokens than the run's"
        except Exception as error:  # whatever its class makes of the files
            fault = f"cannot be loaded again: {reason(error)}"
        what = f"The export was deleted, because its tokenizer {fault}."
        raise NumericsError(what, where="--to", advice="check the disk, and report this")

    def _note_class(self, base: Any) -> None:
        """Name the class for an adapter of a multimodal model: in another one, its layers have other names."""
        if "text_config" in read_config(self._keys):
            self.notes.append(f"load the base model as {type(base).__name__}: the adapter may not act on another class")

    def _note_experts(self) -> bool:
        """Say that transformers loads other experts than were trained with. Return whether it quantizes the rest."""
        model = meta_model(self._keys) if self._keys.quantization else None
        if model is None or not experts_to_quantize(self._keys, model):
            return True
        self.notes.append(
            "the adapter was trained on quantized experts, and transformers loads them unquantized, so its outputs "
            "differ a little; an export without --adapter has the experts that were trained with"
        )
        return not has_only_experts_quantized(model)

    def _write_adapter_card(self, base: Any, folder: Path) -> None:
        """Say how to load the base model, also in the export: whoever gets it has not seen the notes."""
        settings = quantization_code(self._keys) if self._note_experts() else None
        write_adapter_card(self._keys, base, settings, folder, self.notes, self._usage)
        if leaves_adapter_out(self._keys):
            self.notes.append("load the base model without the adapter in its folder, as the export's README.md shows")
        if settings:
            self.notes.append(f"load the base model with {settings}, as the export's README.md shows")

    def _add_unloaded(self, model: Any, folder: Path) -> None:
        """Give the export the checkpoint's other tensors if it has the checkpoint's form, and else name them."""
        names = unloaded_names(self._keys, model)
        base = read_config(self._keys)
        has_same_class = type(model).__name__ in (base.get("architectures") or [type(model).__name__])
        was_dequantized = base.get("quantization_config") and not getattr(model.config, "quantization_config", None)
        if has_same_class and self._keys.layers is None and not was_dequantized:
            copy_tensors(self._keys, names, folder)
        else:
            if was_dequantized:
                names = [name for name in names if not _OF_A_FORMAT.search(name)]
            self.notes += describe_loading((), names)

    def _load(self, folder: Path) -> tuple[nn.Module | None, Mapping[str, torch.Tensor]]:
        """Return the exported model as a user loads it, and the weights that came from the folder."""
        import peft

        if not self._adapter:
            model = load_export(self._keys, folder)
            return model, _weights_of(model)
        weights = load_file(folder / "adapter_model.safetensors")
        if not self._can_run:
            return None, self._as_peft_loads(folder, weights)
        with quiet(), only_whole_weights(self._keys):
            base = load_checkpoint(self._keys, **self._labels).model
            return peft.PeftModel.from_pretrained(base, folder).eval(), weights

    def _as_peft_loads(self, folder: Path, written: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return the adapter's tensors after `peft` has loaded them onto the base model's modules."""
        import peft

        with quiet():
            base = load_placeholders(replace(self._keys, quantization=None), **self._labels).model
            model = peft.PeftModel.from_pretrained(base, folder, torch_device="cpu")
            loaded = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
        if lacking := sorted(loaded.keys() - written.keys()):
            raise self._refusal(f"peft finds no weights for {shorten(lacking)}")
        return {name: tensor.to(written[name].dtype) for name, tensor in loaded.items()}  # peft widens 16 bits

    def _logits(self, model: nn.Module) -> _Logits:
        batch = moved(self._batch, next(model.parameters()).device)
        actual = self._compared_logits(model, batch)
        if not eight_bit_layers(model):
            return _Logits(actual, actual)
        with unrounded_activations(model):
            return _Logits(actual, self._compared_logits(model, batch))

    def _merged(self, model: Any) -> Any:
        if not quantized_layers(model):  # those are dequantized on their device
            move_to_cpu(model)
        try:
            return self._trainable.merged(model)
        except (NotImplementedError, ValueError) as error:  # peft, for formats such as GPTQ
            what = f"The adapter cannot be merged into {self._keys.model}: {reason(error)}."
            raise ModelError(what, where="--to", advice="add --adapter") from error

    def _refusal(self, fault: str) -> NumericsError:
        advice = "check the disk, and report this"
        if self.merges_adapter:
            advice = "add --adapter, which merges nothing"
        elif self._adapter and self._can_run:
            advice = "leave --adapter out: a whole model is loaded without peft"
        what = f"The export is not the trained model, and was deleted: {fault}."
        return NumericsError(what, where="--to", advice=advice)


def _sample_tokens(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    return list(tokenizer("A good film, it's 12 of 10!\nThe quick fox", verbose=False)["input_ids"])


def _weights_of(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return a model's parameters, and the scales that bitsandbytes keeps beside them."""
    weights: dict[str, torch.Tensor] = dict(model.named_parameters(remove_duplicate=False))
    for name, layer in quantized_layers(model).items():
        weights |= {key: value for key, value in layer.state_dict(prefix=f"{name}.").items() if key.endswith("absmax")}
    return weights


def _digests(weights: Mapping[str, torch.Tensor]) -> dict[str, int]:
    return {name: xxhash.xxh3_128_intdigest(bytes_of(tensor)) for name, tensor in weights.items()}


def _restore_settings(model: Any, config: ModelKeys) -> None:
    """Give the exported model those settings of its base model that training has turned off."""
    from transformers import AutoConfig

    base = AutoConfig.from_pretrained(**find(config))
    if format_of(base) == "mxfp4" and not getattr(model, "is_quantized", False):
        model._weight_conversions = []  # or transformers saves the dequantized experts under the names of packed ones
    was_fp8 = format_of(base) in ("fp8", "mxfp8") and not getattr(model.config, "quantization_config", None)
    # To save, transformers reverses its reading. That would quantize FP8 again, and it fails for the others.
    if was_fp8 or format_of(base) in ("bitsandbytes", COMPRESSED_TENSORS):
        conversions = getattr(model, "_weight_conversions", None) or ()
        others = [entry for entry in conversions if not _reads_quantized(entry)]
        # With None, it splits the experts as it does those of an unquantized checkpoint.
        has_experts = format_of(base) != "bitsandbytes" and fused_experts(model)
        model._weight_conversions = None if has_experts else others
    for settings, original in ((model.config, base), (model.config.get_text_config(), base.get_text_config())):
        for name in ("use_cache", "output_router_logits"):
            if hasattr(original, name):
                setattr(settings, name, getattr(original, name))


def _reads_quantized(conversion: object) -> bool:
    return any(hasattr(operation, "hf_quantizer") for operation in getattr(conversion, "operations", ()))
