"""The base of all sections of the configuration, and the small sections of a run.

Types are strict, unknown keys are errors, and every key has a description.
"""

from __future__ import annotations

from typing import Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator
from pydantic_core import PydanticCustomError

from zoray.stores import has_keys, shown


class Section(BaseModel):
    """A part of the configuration."""

    model_config = ConfigDict(extra="forbid", strict=True, frozen=True, allow_inf_nan=False, protected_namespaces=())


def key(default: Any, description: str, *, fixed: bool | Literal["content"] = False, **limits: Any) -> Any:
    """A configuration key.

    Args:
        default: `...` if the key is required.
        description: for docs/configuration.md, which is generated.
        fixed: the key decides what is computed, so it cannot change when a run is resumed. "content": a file that may
            be moved, but not changed.
        limits: as for `pydantic.Field`.
    """
    return Field(default, description=description, json_schema_extra={"fixed": fixed}, **limits)


def invalid(key: str, message: str, advice: str) -> PydanticCustomError:
    """An error that a validator raises. `zoray.config.load` adds the file and the line of the key."""
    return PydanticCustomError("invalid", "{message}", {"key": key, "message": message, "advice": advice})


def refuse_credentials(address: str | None, key: str) -> str | None:
    """Return the address, or raise an error if it contains credentials."""
    if address is not None and has_keys(address):
        what = f"The address {shown(address)} contains credentials, which config.yaml and logs would show."
        raise invalid(key, what, "Leave them out: they come from the environment (AWS_ACCESS_KEY_ID, ...) or ~/.aws.")
    return address


class LoraConfig(Section):
    """Low-rank adapters (Hu et al. 2021), made by `peft`, with the names of `peft.LoraConfig`."""

    r: int = key(8, "Rank of the adapters.", fixed=True, ge=1)
    lora_alpha: int = key(8, "Adapters are multiplied by `lora_alpha / r`.", fixed=True, ge=1)
    target_modules: str | list[str] | None = key(
        None,
        "Modules that get an adapter: name endings, a regular expression, or `all-linear`. Default: `peft`'s choice.",
        fixed=True,
        min_length=1,
    )


class TrainableLora(Section):
    """`trainable: {lora: {...}}`."""

    lora: LoraConfig = key(..., "Low-rank adapters; a new classification head is trained too.", fixed=True)


class CoreConfig(Section):
    """Small trained matrices R in the model's layers: a weight W becomes W + U R V, with fixed bases U and V."""

    bases: Literal["gradient", "weights", "inputs"] = key(
        "gradient",
        "Where U and V come from. `gradient` learns most: one replica backpropagates 64 to 512 examples, once. "
        "`weights` and `inputs` need no backward pass.",
        fixed=True,
    )
    numbers: int = key(256, "Limit on trained numbers across all layers. A layer has at most 64.", fixed=True, ge=1)
    file: str | None = key(
        None, "Take the bases from another run's `core.safetensors`, on a path that replicas can read.", fixed="content"
    )


class TrainableCore(Section):
    """`trainable: {core: {...}}`."""

    core: CoreConfig = key(..., "Cores in the model's layers.", fixed=True)


def trainable_tag(value: Any) -> str:
    """Which form `trainable` has: a `name`, `adapters` or `layer_cores`."""
    if not isinstance(value, dict | BaseModel):
        return "name"
    return "layer_cores" if "core" in dict(value) else "adapters"


class QuantizationConfig(Section):
    """Frozen weights in few bits, by `bitsandbytes`. Models that come quantized need no key."""

    bits: Literal[4, 8] = key(..., "Bits of a weight of the linear layers.", fixed=True)


class MemoryConfig(Section):
    """Where a replica keeps its weights."""

    kind: Literal["resident", "zero3", "streamed"] = key(
        "resident",
        "`resident`: all weights in one process. `zero3`: split over `shards` processes (DeepSpeed ZeRO-3). "
        "`streamed`: on the device only while their layer computes.",
    )
    shards: int = key(1, "For `zero3`: processes of one replica. Each runs passes of its own.", ge=1, le=1024)
    offload: Literal["none", "cpu"] = key(
        "none", "For `zero3`: with `cpu`, weights wait for their use in the host's memory, as with `streamed`."
    )
    nvme_path: str | None = key(
        None, "For `streamed`: a folder on a fast disk of each machine, where weights wait instead.", min_length=1
    )

    @model_validator(mode="after")
    def _keys_agree(self) -> Self:
        if self.kind != "zero3" and self.shards > 1:
            advice = "Set memory.kind to zero3, or leave memory.shards out."
            raise invalid("memory.shards", f"A {self.kind} replica is one process.", advice)
        if self.kind == "resident" and self.offload != "none":
            advice = "Set memory.kind to streamed or zero3, or leave memory.offload out."
            raise invalid("memory.offload", "A resident replica keeps its weights where it computes.", advice)
        if self.kind != "streamed" and self.nvme_path is not None:
            advice = "Set memory.kind to streamed, or leave memory.nvme_path out."
            raise invalid("memory.nvme_path", "Only streamed weights can wait on disk.", advice)
        if self.nvme_path is not None and not self.nvme_path.startswith(("/", "~")):
            what = f"{self.nvme_path!r} is a relative path, but each replica runs in a folder of its own."
            raise invalid("memory.nvme_path", what, "Give a path that begins with / or ~.")
        return self
