"""What a user would write instead of Zoray's inference: transformers on the merged export, in batches of like length.

    python -m benchmarks.support.inference_peer METHOD ROWS EXPORT...

As a command, it loads each export, calls a method of `Peer` on the rows of a JSONL file, and prints the last results as
JSON. It imports nothing of Zoray.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import transformers
from torch.nn.functional import cross_entropy

NEW_TOKENS = 24
WORDS = ("Description", "Entity", "Expression", "Human", "Location", "Number")

Rows = Sequence[dict[str, Any]]


class Peer:
    """An export in float32."""

    def __init__(self, export: Path) -> None:
        (architecture,) = json.loads((export / "config.json").read_text())["architectures"]
        self.model = getattr(transformers, architecture).from_pretrained(export, dtype=torch.float32)
        self.tokenizer: Any = transformers.AutoTokenizer.from_pretrained(export)
        self._export = export

    def complete(self, rows: Rows) -> list[str]:
        """Return the greedy completion of each chat."""

        def of_batch(prompts: list[list[int]]) -> Any:
            batch = self._padded(prompts, "left")
            tokens = self.model.generate(**batch, max_new_tokens=NEW_TOKENS, do_sample=False)
            return self.tokenizer.batch_decode(tokens[:, batch.input_ids.shape[1] :], skip_special_tokens=True)

        return _by_length(of_batch, self._prompts(rows), 16)

    def complete_continuously(self, rows: Rows) -> list[str]:
        """Do as `complete`, with transformers' continuous batching."""
        settings = deepcopy(self.model.generation_config)
        settings.update(max_new_tokens=NEW_TOKENS, do_sample=False)
        # By default its cache takes most of the free memory.
        cache = transformers.ContinuousBatchingConfig(num_blocks=32, max_batch_tokens=256)
        outputs = self.model.generate_batch(self._prompts(rows), settings, cache, progress_bar=False)
        return [self.tokenizer.decode(one.generated_tokens, skip_special_tokens=True) for one in outputs.values()]

    def classify(self, rows: Rows) -> list[str]:
        """Return the label of each text."""

        def of_batch(texts: list[list[int]]) -> list[str]:
            numbers = self.model(**self._padded(texts, "right")).logits.argmax(1).tolist()
            return [self.model.config.id2label[number] for number in numbers]

        return _by_length(of_batch, self.tokenizer([row["text"] for row in rows], truncation=True).input_ids, 32)

    def choose(self, rows: Rows) -> list[str]:
        """Return the number of each text's label word. The few-shot examples are read once."""
        prompt = (self._export / "prompt.txt").read_text()
        prompts = self.tokenizer([prompt.format(text=row["text"]) for row in rows]).input_ids
        words = [self.tokenizer.encode(f" {word}")[0] for word in WORDS]
        shared = len(os.path.commonprefix([tokens[:-1] for tokens in prompts]))  # noqa: RUF071 (these are no paths)
        with torch.no_grad():
            prefix = self.model.model(torch.tensor([prompts[0][:shared]]), use_cache=True).past_key_values

        def of_batch(ends: list[list[int]]) -> Iterable[str]:
            batch = self._padded(ends, "right")
            cache = deepcopy(prefix)
            cache.batch_repeat_interleave(len(ends))
            hidden = self.model.model(batch.input_ids, past_key_values=cache).last_hidden_state
            logits = self.model.lm_head(hidden[range(len(ends)), batch.attention_mask.sum(1) - 1])
            return map(str, logits[:, words].argmax(1).tolist())

        return _by_length(of_batch, [tokens[shared:] for tokens in prompts], 16)

    def evaluate(self, rows: Rows) -> list[str]:
        """Return the mean of the completions' losses, to three decimals. Only their tokens get logits."""
        prompts = self._prompts(rows)
        answers = self.tokenizer([row["completion"][0]["content"] + self.tokenizer.eos_token for row in rows]).input_ids
        examples = [
            [(token, False) for token in prompt] + [(token, True) for token in answer]
            for prompt, answer in zip(prompts, answers, strict=True)
        ]

        def of_batch(examples: list[list[tuple[int, bool]]]) -> Iterable[torch.Tensor]:
            tokens = self._padded([[token for token, _ in example] for example in examples], "right").input_ids
            counts = self._padded([[int(counts) for _, counts in example] for example in examples], "right")
            is_target = (counts.input_ids * counts.attention_mask).bool()[:, 1:]
            logits = self.model.lm_head(self.model.model(tokens[:, :-1], use_cache=False)[0][is_target])
            return cross_entropy(logits, tokens[:, 1:][is_target], reduction="none").split(is_target.sum(1).tolist())

        return [f"{fmean(losses.mean().item() for losses in _by_length(of_batch, examples, 8)):.3f}"]

    def _prompts(self, rows: Rows) -> Any:
        chats = [row["prompt"] for row in rows]
        return self.tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"]

    def _padded(self, rows: list[list[int]], side: str) -> Any:
        return self.tokenizer.pad({"input_ids": rows}, padding_side=side, return_tensors="pt")


def _by_length(work: Callable[[list[Any]], Iterable[Any]], rows: Sequence[Any], size: int) -> list[Any]:
    """Return each row's result, from sorted batches."""
    order = sorted(range(len(rows)), key=lambda index: len(rows[index]))
    results = {}
    with torch.no_grad():
        for start in range(0, len(order), size):
            batch = order[start : start + size]
            results.update(zip(batch, work([rows[index] for index in batch]), strict=True))
    return [results[index] for index in range(len(rows))]


def main() -> None:
    """Do the work of a command."""
    method, path, *exports = sys.argv[1:]
    rows = [json.loads(line) for line in Path(path).read_text().splitlines()]
    results = [getattr(Peer(Path(export)), method)(rows) for export in exports]
    print(json.dumps(results[-1]))


if __name__ == "__main__":
    main()
