"""Loads the base model of a run with `transformers`. Every process that loads it gets the same bits."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from safetensors.torch import load_file
from torch import nn

from zoray.errors import ConfigError, ResourceError, ZorayError, reason
from zoray.model.forward.packed_weights import packed_parameters
from zoray.model.forward.query_blocks import attend_in_blocks
from zoray.model.weights.adapter_embeddings import take_embeddings
from zoray.model.weights.bnb import identify_by_checkpoint, quantized_layers, start_hashing, use_dtype
from zoray.model.weights.bnb_cpu import correct_dequantization, quantizing_in_pieces
from zoray.model.weights.bnb_layers import replace_forwards
from zoray.model.weights.bucket import restore_name
from zoray.model.weights.busy_hub import telling_busy
from zoray.model.weights.checks import describe_loading, loading_error, require_kind, require_weights
from zoray.model.weights.experts import quantizing
from zoray.model.weights.heads import HeadChoice, choose_head, default_names, output_parameters
from zoray.model.weights.hub_kernels import from_pretrained, no_downloads
from zoray.model.weights.initial import initialize_head
from zoray.model.weights.masked import is_masked
from zoray.model.weights.new_head import new_head
from zoray.model.weights.prequantized import fit_scheme, reading_format, unpack
from zoray.model.weights.quiet import quiet
from zoray.model.weights.scales import keep_packed, stays_packed
from zoray.model.weights.schemes import require_readable
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.model.weights.source import find, load_tokenizer, padding_id
from zoray.model.weights.tensor_check import checking_tensors
from zoray.schema.conflicts import check_model_conflicts
from zoray.schema.features import LATE_ATTENTION
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait
from zoray.shards.base import ALIGNMENT
from zoray.shards.disk import is_on_disk
from zoray.system import presence
from zoray.system.devices import device_failed, out_of_memory

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from zoray.model.weights.own_blocks import OwnBlocks

AUTO = {
    "causal": "AutoModelForCausalLM",
    "seq2seq": "AutoModelForSeq2SeqLM",
    "masked": "AutoModelForMaskedLM",
    "classifier": "AutoModelForSequenceClassification",
}
"""The class of `transformers` that loads each kind of model."""


class Checkpoint(NamedTuple):
    """A model as `transformers` has loaded it.

    Attributes:
        new: Names of the parameters that do not come from its files.
        notes: Sentences for the user on what was left out or newly made.
    """

    model: Any
    new: list[str]
    notes: list[str]


def load_checkpoint(
    config: ModelKeys,
    *,
    num_labels: int | None = None,
    id2label: Mapping[int, str] | None = None,
    own: OwnBlocks | None = None,
) -> Checkpoint:
    """Load the plain model, with a head for the task. See `zoray.step.loading.load.load_model`.

    Args:
        own: For a shard of a pipeline, the part to load. The other blocks are left empty.
    """
    require_readable(config)
    source = find(config)
    head = _head(config, num_labels, id2label)
    replaces_head = head is not None and not head.keep
    if replaces_head and num_labels is not None and id2label is None:
        id2label = dict(enumerate(default_names(num_labels)))
    labels: dict[str, Any] = {} if num_labels is None else {"num_labels": num_labels}
    if id2label is not None:
        labels |= {"id2label": dict(id2label), "label2id": {name: i for i, name in id2label.items()}}
    with _explained(config), quantizing_in_pieces() if config.quantization else nullcontext():
        settings = _settings(config, source, labels)
        auto = _auto_class(config, settings)
        require_kind(config, settings, auto)
        scheme = fit_scheme(config, settings, lambda: meta_model(config), replaces_head)
        with (
            checking_tensors(config, replaces_head) as unused,
            reading_format(config, settings),
            quantizing(config, lambda: meta_model(config)) as (quantization, of_experts),
            own.reading() if own else nullcontext(),
        ):
            digest = None
            if config.quantization:
                digest = own.hash_files() if own else start_hashing(config)
            model, report = from_pretrained(
                auto,
                **source,
                **quantization,
                traits=config.traits,
                config=settings,
                dtype=getattr(torch, config.dtype),
                ignore_mismatched_sizes=replaces_head,
                output_loading_info=True,
            )
    new = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
    left_out = report["unexpected_keys"] or unused
    require_weights(config, model, sorted(new), left_out)
    if replaces_head:
        new.update(output_parameters(model))
    use_dtype(model, config)
    if stays_packed(config):
        keep_packed(model, config, scheme, new)
    elif quantized_layers(model):
        replace_forwards(model, config)
    else:
        unpack(model, config)
    _make_portable(model, new, config, digest)
    _avoid_faulty_4_bit_kernels(model)
    take_embeddings(model, config)
    _configure(model, config)
    notes = [head.note] if head is not None and head.note else []
    if config.trainable == "full" and (quantized_layers(model) or packed_parameters(model)):
        notes.append("`trainable: full` leaves the checkpoint's quantized layers frozen; adamw's lora adapts them")
    # The run says that its head is new. Weights that are new within the base model may come as a surprise.
    is_announced = Trait.SEEDED_HEAD not in config.traits and new_head(model) is not None
    named = {name for name in new if name.startswith(f"{model.base_model_prefix}.")} if is_announced else new
    return Checkpoint(model, sorted(new), notes + of_experts + describe_loading(named, left_out))


def _head(config: ModelKeys, num_labels: int | None, id2label: Mapping[int, str] | None) -> HeadChoice | None:
    """Decide whether a classifier keeps the checkpoint's head. Return None for other models."""
    if Trait.LIBRARY_INITIALIZATION in config.traits:
        return None
    return choose_head(config, num_labels, id2label) if model_kind(config) == "classifier" else None


def _make_portable(model: nn.Module, new: set[str], config: ModelKeys, digest: Future[int] | None) -> None:
    """Give the model the same digest on every machine, although it has new or quantized weights."""
    if Trait.LIBRARY_INITIALIZATION in config.traits:
        return
    initialize_head(model, new, config.seed)
    if config.quantization:
        identify_by_checkpoint(model, config, digest)


def load_export(config: ModelKeys, folder: Path) -> nn.Module:
    """Load a run's exported model, from its files alone."""
    from transformers import AutoConfig

    with quiet():
        settings = AutoConfig.from_pretrained(folder, trust_remote_code=config.trust_remote_code)
        model: nn.Module = from_pretrained(
            _auto_class(config, settings),
            folder,
            config=settings,
            traits=config.traits,
            dtype=config.dtype if config.trainable_rule.trains_scales else "auto",  # its files may have a smaller one
            trust_remote_code=config.trust_remote_code,
        )
    use_dtype(model, config)
    _avoid_faulty_4_bit_kernels(model)
    return model


def model_kind(config: ModelKeys) -> str:
    """Return `causal`, `seq2seq`, `masked` or `classifier`: a key of `AUTO`."""
    if is_masked(config):
        return "masked"
    return "seq2seq" if is_seq2seq(config) else config.task.architecture


def _auto_class(config: ModelKeys, settings: PreTrainedConfig) -> Any:
    import transformers

    kind = model_kind(config)
    multimodal = (
        _multimodal_class(config, settings) if kind == "causal" and Trait.CAUSAL_CLASS not in config.traits else None
    )
    return multimodal or getattr(transformers, AUTO[kind])


def _multimodal_class(config: ModelKeys, settings: PreTrainedConfig) -> Any:
    """Return what loads all of a multimodal checkpoint. `AutoModelForCausalLM` may refuse it, or drop its towers."""
    import transformers

    names_causal_class = any(name.endswith("ForCausalLM") for name in settings.architectures or ())
    remote_classes = getattr(settings, "auto_map", None) or {}
    if names_causal_class or (config.trust_remote_code and AUTO["causal"] in remote_classes):
        return None
    for name in ("AutoModelForImageTextToText", "AutoModelForMultimodalLM"):
        auto = getattr(transformers, name)
        whole = auto._model_mapping.get(type(settings), None)
        # Some classes, such as Qwen-Omni's, can only generate.
        if name in remote_classes or (whole is not None and whole.forward is not nn.Module.forward):
            return auto
    return None


@contextmanager
def _explained(config: ModelKeys) -> Iterator[None]:
    """Turn what `transformers` raises into a ModelError."""
    try:
        with telling_busy(config.model):
            yield
    except Exception as error:
        if isinstance(error, ZorayError) or out_of_memory(error):
            raise
        if device_failed(error):
            what = f"The GPU has failed while it loaded the model: {reason(error)}."
            raise ResourceError(what, advice="Check it with nvidia-smi, or use another machine.") from error
        raise loading_error(config, error) from error


def _configure(model: Any, config: ModelKeys) -> None:
    """Set what training needs in the model's own configuration."""
    restore_name(model, config.model)
    attend_in_blocks(model)
    for settings in (model.config, model.config.get_text_config()):
        settings.use_cache = False
        if getattr(settings, "output_router_logits", False):
            settings.output_router_logits = False  # the loss that balances experts belongs to no row of a batch
        if config.task.architecture == "classifier":
            # A classifier over a decoder reads the last token that is not padding. Its files may name another one.
            settings.pad_token_id = padding_id(load_tokenizer(config))


def _avoid_faulty_4_bit_kernels(model: nn.Module) -> None:
    """Correct how bitsandbytes dequantizes on a CPU, and switch off its product for CPUs with `avx512_bf16`.

    That product's first forward repacks the weights in place, and `state_dict()` then damages them. It also has no
    backward pass.
    """
    for module in model.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False  # type: ignore[assignment]
            correct_dequantization()


def align(model: nn.Module) -> None:
    """Give every parameter and buffer contiguous memory of its own, at an address divisible by 64.

    safetensors reads weights to any address, and the last bits of a matrix product depend on the alignment (MKL).
    """
    copies: dict[tuple[Any, ...], torch.Tensor] = {}
    kept: set[int] = set()
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.device.type != "cpu" or is_on_disk(tensor):
            continue
        # Parameters that share memory must share it afterwards.
        key = (tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride())
        if _is_like_a_copy(tensor) and tensor.data_ptr() not in kept:
            kept.add(tensor.data_ptr())
            copies[key] = tensor.detach()
        elif tensor.numel() == 0 or key not in copies:
            copies[key] = tensor.detach().clone(memory_format=torch.contiguous_format)
        tensor.data = copies[key]


def _is_like_a_copy(tensor: torch.Tensor) -> bool:
    """Return whether a tensor fills aligned memory that torch has allocated, as after a change of its dtype."""
    storage = tensor.untyped_storage()
    is_mapped = not storage.resizable()
    has_plain_strides = tensor.stride() == torch.empty(tensor.shape, device="meta").stride()
    is_aligned = tensor.data_ptr() % ALIGNMENT == 0
    return not is_mapped and has_plain_strides and storage.nbytes() == tensor.nbytes and is_aligned


def meta_model(config: ModelKeys) -> nn.Module:
    """Return the model on the device "meta", made from its config.json alone: it has shapes, but no weights.

    Raises:
        ModelError: There is no config.json, or it is of an unknown architecture or not of the kind the task needs.
    """
    source = find(config, weights=False)
    with _explained(config), quiet(), no_downloads(), torch.device("meta"):
        settings = _settings(config, source, {})
        auto = _auto_class(config, settings)
        require_kind(config, settings, auto)
        remote_class = (getattr(settings, "auto_map", None) or {}).get(auto.__name__)
        if config.trust_remote_code and remote_class and "revision" in source:
            model: nn.Module = _class_at_commit(remote_class, source)._from_config(settings)
        else:
            model = auto.from_config(settings, trust_remote_code=config.trust_remote_code)
    return model


def _class_at_commit(name: str, source: Mapping[str, Any]) -> Any:
    """Return a hub model's own class. `from_config` would run the code of `main`, and keep it for `from_pretrained`."""
    from transformers.dynamic_module_utils import get_class_from_dynamic_module
    from transformers.models.auto import auto_factory

    library: Any = auto_factory
    return library.add_generation_mixin_to_remote_model(get_class_from_dynamic_module(name, **source))


def read_checkpoint(folder: Path) -> dict[str, torch.Tensor]:
    """Return all tensors of a model's safetensors files, as they are stored."""
    files = set(folder.glob("*.safetensors"))
    index = folder / "model.safetensors.index.json"
    if presence.exists(index):
        files = {folder / file for file in json.loads(index.read_text())["weight_map"].values()}
    return {key: tensor for file in sorted(files) for key, tensor in load_file(file).items()}


def _settings(config: ModelKeys, source: Mapping[str, Any], labels: Mapping[str, Any]) -> PreTrainedConfig:
    """Return the model's own configuration, with no more layers than the run uses."""
    from transformers import AutoConfig

    settings: PreTrainedConfig = AutoConfig.from_pretrained(**source, **labels)
    # The data decide, whatever the checkpoint was trained on.
    settings.problem_type = "multi_label_classification" if getattr(config.task, "multi_label", None) else None
    if config.layers is not None:
        text = settings.get_text_config()
        if config.layers > text.num_hidden_layers:
            what = f"The model has {text.num_hidden_layers} layers, and not {config.layers}."
            raise ConfigError(what, where="layers", advice="Leave the key out to use all of them.")
        text.num_hidden_layers = config.layers
        if getattr(text, "layer_types", None):
            _require_attention(config, text.layer_types)
            text.layer_types = text.layer_types[: config.layers]
    return settings


def _require_attention(config: ModelKeys, layer_types: Sequence[str]) -> None:
    """Refuse `layers` that end before the first attention layer, from which a cache takes its length."""
    attends = [kind.endswith("attention") and kind != "linear_attention" for kind in layer_types]
    if any(attends) and not any(attends[: config.layers]) and Trait.ANY_LAYERS not in config.traits:
        check_model_conflicts(config, LATE_ATTENTION)
