"""`kind: generation`: trained on a reference answer, evaluated on what the model generates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from torch.nn.utils.rnn import pad_sequence

from zoray._core.data.base import Task, score_of
from zoray._core.data.encoders.generation import GenerationEncoder
from zoray._core.data.examples import Examples
from zoray._core.forward.batch import Batch
from zoray._core.forward.objective import Text
from zoray._core.rollouts.generator import Generator
from zoray._core.schema import (
    GenerationTask,
    RunConfig,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class Generation(Task[GenerationTask]):
    """An example is prompt, first reference answer and `stop`; the loss is on the last two.

    Batches that text is generated for also have `prompt_ids` and `prompt_mask` (rows, width), padded on the left, and
    `references`: all reference answers as JSON in UTF-8, a byte per element, padded with zeros.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._generates_in_training = config.objective != "loss"
        assert isinstance(self.encoder, GenerationEncoder)
        generator = Generator(tokenizer, self.pad_id, self.settings.max_new_tokens, self.encoder.stops)
        self.objective = Text(generator, score_of(config.objective, config.task.functions_dir), config.data_rules)

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the tokens and labels; where text is generated, also prompts and references."""
        tokens = examples.lists("tokens", ids)
        starts = examples.integers("start", ids)
        batch = self.padded(tokens, starts)
        if training and not self._generates_in_training:
            return batch
        return {
            **batch,
            **self.prompts([row[:start] for row, start in zip(tokens, starts, strict=True)]),
            "references": pad_sequence(examples.lists("references", ids), batch_first=True).long(),
        }
