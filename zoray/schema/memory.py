"""The sections `memory` and `quantization`: where a replica keeps its weights, and in how many bits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple, Self

from pydantic import model_validator

from zoray.schema.section import Section, invalid, key


class QuantizationConfig(Section):
    """Quantization of frozen weights by `bitsandbytes`. Models that come quantized need no key."""

    bits: Literal[4, 8] = key(..., "Bits per weight of the linear layers.", fixed=True)
    type: Literal["nf4", "fp4"] | None = key(None, "For 4 bits: their data type. Default: `nf4`.", fixed=True)

    @model_validator(mode="after")
    def _keys_agree(self) -> Self:
        if self.type and self.bits != 4:
            advice = "Set quantization.bits to 4, or leave quantization.type out."
            raise invalid("quantization.type", f"{self.type} has 4 bits, and not {self.bits}.", advice)
        return self


class MemoryRules(NamedTuple):
    """What a kind of `memory` means for the rest of a run. `zoray.step.loading.kinds` has what a replica needs.

    Attributes:
        is_whole: Whether all weights stay on one device, so that nothing travels inside a replica.
        is_sharded: Whether a replica's processes form a process group.
        is_streamed: Whether one process loads all weights, and keeps them off its device.
        runs_jointly: Whether all processes of a replica run the same passes, each on its own blocks.
        can_offload: Whether it takes the key `offload`.
        moves: What travels inside a replica, in messages.
    """

    is_whole: bool = False
    is_sharded: bool = False
    is_streamed: bool = False
    runs_jointly: bool = False
    can_offload: bool = False
    moves: str = "weights"


MEMORY_KINDS = {
    "resident": MemoryRules(is_whole=True),
    "zero3": MemoryRules(is_sharded=True, can_offload=True),
    "streamed": MemoryRules(is_streamed=True, can_offload=True),
    "pipeline": MemoryRules(is_sharded=True, runs_jointly=True, moves="activations"),
}
"""The values of `memory.kind`."""

if TYPE_CHECKING:
    MemoryKindName = str
else:
    MemoryKindName = Literal[*MEMORY_KINDS]


class MemoryConfig(Section):
    """Where a replica keeps its weights."""

    kind: MemoryKindName = key(
        "resident",
        "`resident`: all weights in one process. `zero3`: split over `shards` processes (DeepSpeed ZeRO-3). "
        "`streamed`: on the device only while their layer computes. `pipeline`: each of `shards` processes keeps "
        "some of the blocks, and only activations travel.",
    )
    shards: int = key(1, "For `zero3` and `pipeline`: processes of one replica.", ge=1, le=1024)
    offload: Literal["none", "cpu"] = key(
        "none", "For `zero3`: with `cpu`, weights are offloaded to host memory, as with `streamed`."
    )
    nvme_path: str | None = key(
        None, "For `streamed`: a folder on a fast disk of each machine, to offload weights to.", min_length=1
    )
    max_tokens: int | None = key(
        None,
        "A batch with more tokens, padding included, is split. It is filled in for long rows. Otherwise only [long "
        "completions](reward.md#memory) are split, and without shards a batch that runs out of memory.",
        ge=1,
    )

    @property
    def rules(self) -> MemoryRules:
        return MEMORY_KINDS[self.kind]

    @property
    def is_sharded(self) -> bool:
        """Return whether a replica's processes form a process group."""
        return self.rules.is_sharded

    @property
    def lanes(self) -> int:
        """Return the number of a replica's processes that run passes of their own. Those of a pipeline share theirs."""
        return 1 if self.rules.runs_jointly else self.shards

    @model_validator(mode="after")
    def _keys_agree(self) -> Self:
        if self.rules.runs_jointly and self.shards == 1:
            advice = "Set memory.shards to 2 or more, or leave memory.kind out."
            raise invalid("memory.shards", "A pipeline divides the model among several processes.", advice)
        if not self.is_sharded and self.shards > 1:
            advice = "Set memory.kind to zero3 or pipeline, or leave memory.shards out."
            raise invalid("memory.shards", f"A {self.kind} replica is one process.", advice)
        if not self.rules.can_offload and self.offload != "none":
            advice = "Set memory.kind to streamed or zero3, or leave memory.offload out."
            raise invalid("memory.offload", f"A {self.kind} replica keeps its weights where it computes.", advice)
        if not self.rules.is_streamed and self.nvme_path is not None:
            advice = "Set memory.kind to streamed, or leave memory.nvme_path out."
            raise invalid("memory.nvme_path", "Only streamed weights can wait on disk.", advice)
        if self.nvme_path is not None and not self.nvme_path.startswith(("/", "~")):
            what = f"{self.nvme_path!r} is a relative path, but each replica runs in a folder of its own."
            raise invalid("memory.nvme_path", what, "Give a path that begins with / or ~.")
        return self
