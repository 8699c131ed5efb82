"""Has stored v9-python, with 0.9.0 and the path of tests/model as its argument."""

import sys

from pydantic import field_validator

import zoray
from zoray import Encoder, Metric, SlopeOptimizer, TaskSection, exact, key
from zoray.errors import DataError
import parts

sqrt = exact.sqrt  # a pickle names this function, and the module `exact`


class Scaled(SlopeOptimizer):
    moments = ("square",)

    def direction(self, gradient, moments, count):
        moments["square"] = 0.9 * moments["square"] + 0.1 * gradient * gradient
        return gradient / (0.5 * exact.sqrt(moments["square"]) + 0.5 * sqrt(moments["square"]) + 1e-8)


class EndingEncoder(Encoder):
    def encode(self, rows):
        for cells, place in rows:
            words = cells[self.task.text_column].split()
            if not words:
                raise DataError("The text is empty.", where=place)
            middle = len(words) // 2
            yield from self.encode_pairs([(" ".join(words[:middle]), " ".join(words[middle:]), place)])


class Ending(TaskSection):
    encoder = EndingEncoder
    metric = Metric("loss", 1)
    text_column: str = key("text", "Column with the text.", fixed=True)
    max_length: int = key(32, "Longest sequence, in tokens.", fixed=True)

    @field_validator("text_column")
    @classmethod
    def _has_a_name(cls, value):
        if not value:
            raise ValueError("the column needs a name")
        return value

    @property
    def columns(self):
        return {self.text_column: "text"}


parts.SCALE = 0.5
zoray.train(
    model=sys.argv[1],
    run_name="v9-python",
    output_dir=".",
    task={"kind": Ending, "train": "data/text.jsonl", "eval": "data/text-eval.jsonl"},
    optimizer=Scaled,
    loss=parts.PerExample,
    trainable={"lora": {"r": 2, "target_modules": ["c_attn"]}},
    learning_rate=0.001,
    batch_size=4,
    max_steps=3,
    replicas=1,
    lr_scheduler_type="constant",
    metrics_port=0,
)
