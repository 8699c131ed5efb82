"""What a stored run's start has fixed for good, where a new run would do otherwise.

A new run has no such traits. `zoray.run.upgrade` says which ones a stored run has.
"""

from __future__ import annotations

from collections.abc import Set
from enum import StrEnum, auto
from typing import Annotated

from pydantic import Strict

from zoray.schema.section import Section, key


class Trait(StrEnum):
    """A fact about a run's first weights, its prompts or its scores. Replay, evaluations and cards depend on it."""

    # Which weights the checkpoint gives.
    DECODER_ALONE = auto()
    """Of an encoder-decoder model, only the decoder is loaded."""
    CAUSAL_CLASS = auto()
    """`AutoModelForCausalLM` loads a multimodal checkpoint, and may leave its towers out."""
    ANY_LAYERS = auto()
    """`layers` may cut all attention layers off a hybrid model."""
    UNRESIZED_EMBEDDINGS = auto()
    """The added tokens of a continued adapter's tokenizer get no rows."""

    # How new weights begin.
    LIBRARY_INITIALIZATION = auto()
    """transformers and peft draw a new head and the adapters, and keep any head that the checkpoint has."""
    SEEDED_HEAD = auto()
    """A new classification head starts from the seed, and not from a linear probe."""
    UNWHITENED_PROBE = auto()
    """A linear probe only scales its features."""
    RANDOM_PROBE_ROWS = auto()
    """A linear probe's sample of a large table may lack a rare class."""

    # Which weights are trained.
    PEFT_TARGETS = auto()
    """peft resolves `target_modules`, in the whole model."""
    TOWERS_BY_NAME = auto()
    """Parameters for images and audio are found by their names, and a pattern may select them."""
    LISTED_BLOCKS = auto()
    """For `backprop_blocks`, every member of a list of modules is a block, and the order of parameters decides."""
    WHOLE_PRIVATE_HEAD = auto()
    """A private run trains the hidden layers of a classifier's head too."""

    # How quantized weights are read.
    QUANTIZED_HEAD = auto()
    """`quantization` spares a classifier's head only under a linear probe."""
    PLAIN_EXPERTS = auto()
    """`quantization` leaves fused experts as they are."""
    STORED_FORMAT = auto()
    """A checkpoint that comes quantized keeps its dtype, its format's layers, and their kernels."""
    LIBRARY_READING = auto()
    """transformers and the format's own package read a checkpoint, also where Zoray has a reader."""
    MISREAD_CHECKPOINT = auto()
    """A known misreading of a checkpoint is neither corrected nor refused."""

    DIGEST_BY_INDEX = auto()
    """The ledger's digest of the base model hashes the index of each weight."""

    # How prompts are put together.
    DOUBLE_BOS = auto()
    """A prompt that begins with the BOS token gets a second one."""
    UNRECORDED_CHATS = auto()
    """The ledger's header does not tell whether any row was a chat."""
    SEPARATE_CHOICES = auto()
    """Each choice of a row is cut to the length by itself."""
    STRIPPED_COMPLETIONS = auto()
    """A reward gets a completion without the white space around it."""
    SPACED_ANSWERS = auto()
    """A space joins an answer to its prompt, also to TRL's column `prompt`."""
    REPEATED_FRAMES = auto()
    """Special tokens and chat templates are added also to a text that has them."""
    REPEATED_PROMPT = auto()
    """Choices that all begin with their prompt get it once more."""
    MERGED_ANSWERS = auto()
    """The first token of an answer may take the end of a plain prompt, which a prediction reads by itself."""

    # How steps and answers are counted.
    LINEAR_PROGRESS = auto()
    """A step of SPSA with twice the first directions counts as two, however many they are."""
    BATCH_FOR_EACH_PASS = auto()
    """With `grouped`, each pass is a group. `directions_per_group` follows from it."""
    SPACED_WORDS = auto()
    """The built-in comparisons of answers split words at spaces, and drop all punctuation."""


def implementation_of(name: str, traits: Set[Trait]) -> str:
    """Return the function that scores in place of `module:function`, in a run with these traits."""
    is_replaced = Trait.SPACED_WORDS in traits and name in ("zoray.rewards:exact", "zoray.rewards:overlap")
    return name.replace("rewards", "rewards.spaced_words") if is_replaced else name


class InheritedConfig(Section):
    """What a run keeps of the release that began it (docs/operations.md)."""

    traits: list[Annotated[Trait, Strict(False)]] = key(
        [], "Facts about its first weights, its prompts and its length.", fixed=True
    )
    noise_keys: str | None = key(
        None, "The text from which a private run's samples and noise derive, beside its secret key.", fixed=True
    )
