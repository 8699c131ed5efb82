"""Says how to load the quantized base model of an exported adapter. `peft`'s own files have no place for that."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from zoray._core.models.bnb import four_bit_type, quantization_arguments
from zoray._core.models.checkpoint import AUTO, model_kind
from zoray._core.models.prequantized import COMPRESSED_TENSORS, stored_scheme
from zoray._core.models.source import find, load_tokenizer, padding_id
from zoray._core.schema.replica_keys import ModelKeys
from zoray._core.system.files import shown

_SECTION = """
## Loading the base model

This adapter was trained on a quantized base model. Other settings, also the defaults, give other outputs.

```python
from peft import PeftModel
from transformers import {imports}

base = {model_class}.from_pretrained(
    {arguments},
)
model = PeftModel.from_pretrained(base, ".")  # this folder
```
"""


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


def add_loading_code(config: ModelKeys, base: Any, quantization: str, card: Path) -> None:
    """Add the code that loads the trained model to a model card. `base` is the run's model of transformers."""
    keys: dict[str, Any] = {"revision": find(config, weights=False).get("revision"), "dtype": config.dtype}
    if config.trust_remote_code:
        keys["trust_remote_code"] = True
    if config.task.architecture == "classifier":
        keys["id2label"] = base.config.id2label
        keys["ignore_mismatched_sizes"] = True  # the adapter has the head
        padding = {"pad_token_id": padding_id(load_tokenizer(config))}
        keys |= padding if base.config.get_text_config() is base.config else {"text_config": padding}
    arguments = [
        repr(shown(config.model)),
        *(f"{name}={value!r}" for name, value in keys.items() if value is not None),
        f"quantization_config={quantization}",
    ]
    is_remote = not type(base).__module__.startswith("transformers.")
    model_class = AUTO[model_kind(config)] if is_remote else type(base).__name__
    imports = f"{quantization.partition('(')[0]}, {model_class}"
    with card.open("a", encoding="utf-8") as file:
        file.write(_SECTION.format(imports=imports, model_class=model_class, arguments=",\n    ".join(arguments)))
