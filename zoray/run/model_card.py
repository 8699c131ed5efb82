"""The README.md of an export, with the code that loads it. The package `usage` has the code that then uses it."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from zoray.model.weights.adapter_embeddings import resized_rows
from zoray.model.weights.adapter_source import leaves_adapter_out
from zoray.model.weights.bnb import four_bit_type, quantization_arguments, quantized_layers, unquantized_modules
from zoray.model.weights.checkpoint import AUTO, model_kind
from zoray.model.weights.schemes import COMPRESSED_TENSORS, integer_scheme, stored_scheme
from zoray.model.weights.source import find, load_tokenizer, padding_id
from zoray.run_file.uploads import as_submitted
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.traits import Trait
from zoray.system.files import is_uri, shown

_CARD = """---
{metadata}
---

# {title}, fine-tuned with Zoray

{scores}```python
{code}
```

{text}
"""

_LOAD_MODEL = """import torch
from transformers import {imports}

folder = "."  # the path of this export
tokenizer = AutoTokenizer.from_pretrained(folder{trust})
model = {model_class}.from_pretrained({arguments})"""

_LOAD_ADAPTER = """import torch
from peft import PeftModel
from transformers import {imports}

folder = "."  # the path of this export
tokenizer = AutoTokenizer.from_pretrained(folder{trust})
base = {model_class}.from_pretrained(
    {arguments},
)
model = PeftModel.from_pretrained(base, folder)"""

_DELETE_ADAPTER = 'base.delete_adapter("default")  # transformers has loaded the adapter that lies beside the weights'

_EXACT_FOUR_BITS = """
for module in model.modules():
    if hasattr(module, "support_avx512bf16_for_cpu"):
        module.support_avx512bf16_for_cpu = False  # on some CPUs, bitsandbytes would round to bfloat16"""

_USE_DTYPE = """# transformers leaves a model that comes in bitsandbytes the dtype of its files.
stored_dtype = {model}.get_input_embeddings().weight.dtype
for parameter in {model}.parameters():
    if type(parameter) is torch.nn.Parameter and parameter.dtype == stored_dtype:
        parameter.data = parameter.data.to(torch.{dtype})
for module in {model}.modules():
    if hasattr(module, "compute_dtype"):
        module.compute_dtype = torch.{dtype}"""
"""What `use_dtype` does."""

_DOWNLOAD_BASE = """import tempfile

import fsspec

base_folder = tempfile.mkdtemp()  # transformers reads no bucket
store, path = fsspec.url_to_fs({uri!r})
store.get(f"{{path}}/", base_folder, recursive=True)

"""

_READERS = {
    "gptq": "the packages gptqmodel and optimum",
    "awq": "the package gptqmodel",
    COMPRESSED_TENSORS: "an older compressed-tensors, which still reads `actorder: group`",
}


class Usage(NamedTuple):
    """The code that follows the loading of the model in a card, and the Markdown after and before the code."""

    code: str = ""
    text: str = ""
    scores: str = ""


def quantization_code(config: ModelKeys) -> str | None:
    """Return the Python expression for the base model's `quantization_config`, if it needs one."""
    scheme = stored_scheme(config).get("quant_method")
    if scheme == COMPRESSED_TENSORS:
        return "CompressedTensorsConfig(dequantize=True)"  # `peft` needs weights
    if config.quantization is None or scheme == "bitsandbytes":  # a checkpoint's own settings win
        return None
    arguments = [f"load_in_{config.quantization.bits}bit=True"]
    if kind := four_bit_type(config):
        arguments += [f'bnb_4bit_quant_type="{kind}"', f'bnb_4bit_compute_dtype="{config.dtype}"']
    if skipped := quantization_arguments(config, "cpu")["quantization_config"].llm_int8_skip_modules:
        arguments.append(f"llm_int8_skip_modules={skipped!r}")
    return f"BitsAndBytesConfig({', '.join(arguments)})"


def write_model_card(config: ModelKeys, model: Any, folder: Path, notes: Sequence[str], usage: Usage) -> None:
    """Write the card of a whole model, with `notes` on how it differs from its base model."""
    dtype = config.dtype if config.trainable_rule.trains_scales else "auto"  # as in `load_export`
    arguments = f"folder, dtype={dtype!r}{_trust(config)}"
    model_class = _class_name(config, model)
    code = _LOAD_MODEL.format(
        imports=f"AutoTokenizer, {model_class}", model_class=model_class, trust=_trust(config), arguments=arguments
    )
    if quantized_layers(model):
        if Trait.STORED_FORMAT not in config.traits:
            code += "\n" + _USE_DTYPE.format(model="model", dtype=config.dtype)
        code += _EXACT_FOUR_BITS
    _write(config, folder, "transformers", "A model", code, notes, usage)


def write_adapter_card(
    config: ModelKeys, base: Any, quantization: str | None, folder: Path, notes: Sequence[str], usage: Usage
) -> None:
    """Write the card of an adapter. An uploaded base model gets its own path back, also in adapter_config.json.

    Args:
        base: The run's model of transformers.
        quantization: The result of `quantization_code`.
    """
    name = as_submitted(config.model)
    if name != config.model:
        settings = folder / "adapter_config.json"
        settings.write_text(json.dumps(json.loads(settings.read_bytes()) | {"base_model_name_or_path": name}, indent=2))
        notes = [*notes, "the base model's path is that of the machine and the folder from which the run was submitted"]
    keys: dict[str, Any] = {"revision": find(config, weights=False).get("revision"), "dtype": config.dtype}
    if config.trust_remote_code:
        keys["trust_remote_code"] = True
    after_loading = [_DELETE_ADAPTER] if leaves_adapter_out(config) else []
    if rows := resized_rows(base):
        after_loading.append(f"base.resize_token_embeddings({rows}, mean_resizing=False)  # the adapter has the values")
    if config.task.architecture == "classifier":
        keys["id2label"] = base.config.id2label
        keys["label2id"] = {name: number for number, name in base.config.id2label.items()}
        # `pipeline` chooses sigmoid or softmax by it, and the checkpoint may have been trained for another.
        is_multi_label = getattr(config.task, "multi_label", False)
        keys["problem_type"] = f"{'multi' if is_multi_label else 'single'}_label_classification"
        keys["ignore_mismatched_sizes"] = True  # the adapter has the head
        # As an argument, it would need a row in the checkpoint's embeddings, and it may be an added token.
        after_loading.append(f"base.config.get_text_config().pad_token_id = {padding_id(load_tokenizer(config))}")
    model_class = _class_name(config, base)
    imports = f"AutoTokenizer, {model_class}"
    arguments = _arguments(name, keys)
    stored = stored_scheme(config)
    if config.task.architecture == "classifier" and stored.get("quant_method") == "bitsandbytes":
        # The checkpoint's settings win over an argument, and would quantize the new head.
        skipped = [*(stored.get("llm_int8_skip_modules") or ()), *(unquantized_modules(config) or ())]
        del keys["dtype"]  # only the head would get it: the other weights keep that of their files
        of_weights = {key: keys.get(key) for key in ("revision", "trust_remote_code")}
        of_weights["ignore_mismatched_sizes"] = keys.pop("ignore_mismatched_sizes")
        of_config = _arguments(name, keys | {"quantization_config": {**stored, "llm_int8_skip_modules": skipped}})
        arguments = [*_arguments(name, of_weights), f"config=AutoConfig.from_pretrained({', '.join(of_config)})"]
        imports = f"AutoConfig, {imports}"
    if quantization:
        arguments.append(f"quantization_config={quantization}")
        imports += f", {quantization.partition('(')[0]}"
        notes = [*notes, "it was trained on a quantized base model; other settings give other outputs"]
    if scheme := integer_scheme(config):
        notes = [*notes, f"transformers loads the base model only with {_READERS[scheme['quant_method']]}"]
    if stored.get("quant_method") == "bitsandbytes" and Trait.STORED_FORMAT not in config.traits:
        after_loading.append(_USE_DTYPE.format(model="base", dtype=config.dtype))
    code = _LOAD_ADAPTER.format(
        imports=imports, model_class=model_class, trust=_trust(config), arguments=",\n    ".join(arguments)
    )
    code = code.replace("\nmodel = ", "\n".join(["", *after_loading, "model = "]))
    if config.quantization or stored.get("quant_method") == "bitsandbytes":
        code += _EXACT_FOUR_BITS
    if is_uri(name):
        code = _DOWNLOAD_BASE.format(uri=shown(name)) + code
    _write(config, folder, "peft", "A LoRA adapter", code, notes, usage)


def _arguments(name: str, keys: dict[str, Any]) -> list[str]:
    """Return the arguments of a `from_pretrained`, as code."""
    source = "base_folder" if is_uri(name) else repr(name)
    return [source, *(f"{key}={value!r}" for key, value in keys.items() if value is not None)]


def _trust(config: ModelKeys) -> str:
    return ", trust_remote_code=True" if config.trust_remote_code else ""


def _class_name(config: ModelKeys, model: Any) -> str:
    is_remote = not type(model).__module__.startswith("transformers.")
    return AUTO[model_kind(config)] if is_remote else type(model).__name__


def _write(
    config: ModelKeys, folder: Path, library: str, title: str, code: str, notes: Sequence[str], usage: Usage
) -> None:
    metadata = [f"library_name: {library}", "tags: [zoray]"]
    if "revision" in find(config, weights=False):  # the hub refuses a card whose base model is a path
        metadata.append(f"base_model: {json.dumps(config.model)}")
    code = code.replace("`", r"\x60")  # only literals have backticks, which could end the code block
    code = f"{code}\n\n{usage.code}".rstrip()
    remarks = "".join("Note: " + re.sub(r"([\\`*<\[])", r"\\\1", note) + ".\n\n" for note in notes)
    scores = usage.scores and f"{usage.scores}\n\n## Usage\n\n"
    card = _CARD.format(metadata="\n".join(metadata), title=title, scores=scores, code=code, text=remarks + usage.text)
    (folder / "README.md").write_text(card, encoding="utf-8")
