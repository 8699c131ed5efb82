"""Keeps the kernels of the Hugging Face hub out of a model.

If the package `kernels` is installed, transformers downloads them in place of layers. Many have no backward pass, and
the hub may have other ones tomorrow.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NoReturn

from zoray.errors import ModelError
from zoray.schema.traits import Trait

DEQUANTIZED = ("fp8", "mxfp8", "mxfp4", "metal")
"""Formats of checkpoints that transformers runs with such kernels, unless it dequantizes them."""

ONLY_WITH_KERNELS = ("nvfp4", "fbgemm_fp8", "eetq")
"""Formats that it cannot run without them."""

_EXPERTS_OF_THE_HUB = ("deepgemm", "sonicmoe")
"""Values of `experts_implementation` that fetch a kernel in the first forward pass."""


def from_pretrained(
    model_class: Any, *arguments: Any, config: Any, traits: Set[Trait] = frozenset(), **keywords: Any
) -> Any:
    """Call the class's `from_pretrained`, so that all layers are the architecture's own.

    Raises:
        ModelError: The checkpoint's format needs a kernel.
    """
    for settings in (config, config.get_text_config()):
        if str(getattr(settings, "_experts_implementation", None)).startswith(_EXPERTS_OF_THE_HUB):
            settings._experts_implementation = None
    with own_layers(config, traits):
        return model_class.from_pretrained(*arguments, config=config, use_kernels=False, **keywords)


def format_of(config: Any) -> str | None:
    """Return the format of a checkpoint that comes quantized."""
    scheme = getattr(config, "quantization_config", None)
    return scheme.get("quant_method") if isinstance(scheme, dict) else None


def own_layers(config: Any, traits: Set[Trait]) -> AbstractContextManager[None]:
    """Have a checkpoint dequantized if its format would take kernels, and return the context in which to load it."""
    kind = format_of(config)
    if kind in (*DEQUANTIZED, *ONLY_WITH_KERNELS) and Trait.STORED_FORMAT in traits:
        return nullcontext()
    if kind in ONLY_WITH_KERNELS:
        what = f"transformers runs a checkpoint in {kind} only with kernels from the hub, and Zoray loads none."
        raise ModelError(what, where="model", advice="name the original model, and set quantization.bits to 4 or 8")
    if kind in DEQUANTIZED:
        config.quantization_config = config.quantization_config | {"dequantize": True}
    return no_downloads()


@contextmanager
def no_downloads() -> Iterator[None]:
    """Let transformers find no kernel during the block. Some layers, as RWKV's, ignore `use_kernels`."""
    from transformers.integrations import hub_kernels

    with ExitStack() as stack:
        for name in vars(hub_kernels).keys() & {"get_kernel", "get_kernel_hub"}:
            stack.callback(setattr, hub_kernels, name, getattr(hub_kernels, name))
            setattr(hub_kernels, name, _refuse)
        yield


def _refuse(name: str, *_: Any, **__: Any) -> NoReturn:
    # After this kind of error, a layer that has a form in plain torch takes it.
    raise FileNotFoundError(f"it needs the kernel {name}, and Zoray loads none from the hub")
