"""Data: tokenizing them once, which examples a direction sees, and what a batch holds."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from tests.support.configs import task_config
from tests.support.data_files import Rows, jsonl
from zoray.data import examples as sampling
from zoray.data.base import Task
from zoray.data.encoders.supervised import CausalEncoder
from zoray.data.examples import open_examples
from zoray.errors import DataError
from zoray.model.forward.batch import IGNORED
from zoray.schema import RunConfig
from zoray.schema.tasks.supervised import CausalLMTask
from zoray.step.loading.task import load_task
from zoray.step.plan import pass_batches

TEXTS = ["the quick brown fox", "a dull film", "one byte per gradient", "the ledger is the run", "a good film"]


def batch_for(task: Task, run: RunConfig, step: int, direction: int) -> Any:
    part, index = divmod(direction, run.directions_per_pass)
    return pass_batches(run.plan, task, run.seed, step, part)[index]


def refused(call: Callable[[], Any]) -> str:
    with pytest.raises(DataError) as caught:
        call()
    return str(caught.value)


# ---- tokenized once ----


def test_examples_are_made_once_even_by_many_at_a_time() -> None:
    made = []
    opened = []
    gate = threading.Barrier(4)

    def make() -> Any:
        made.append(1)
        yield {"tokens": [1, 2], "label": [7]}
        yield {"tokens": [], "label": [8]}

    def run() -> None:
        gate.wait()
        opened.append(open_examples("f", make))

    threads = [threading.Thread(target=run) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert made == [1] and len({examples.digest for examples in opened}) == 1
    assert [row.tolist() for row in opened[0].lists("tokens", [1, 0])] == [[], [1, 2]]
    assert opened[0].integers("label", [1, 0]).tolist() == [8, 7] and len(opened[0]) == 2


def test_a_failure_leaves_nothing_that_looks_like_examples() -> None:
    def fail() -> Any:
        yield {"tokens": [1]}
        raise DataError("no")

    with pytest.raises(DataError):
        open_examples("f", fail)
    assert len(open_examples("f", lambda: [{"tokens": [1]}])) == 1


def test_a_cache_that_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "file"))
    assert "ZORAY_CACHE" in refused(lambda: open_examples("f", list))


def test_other_data_or_settings_are_tokenized_again(tmp_path: Path, tiny_tokenizer: Any) -> None:
    def digest(path: str, **keys: Any) -> str:
        return load_task(task_config({"kind": "causal_lm", "train": path, **keys}), tokenizer).digest

    tokenizer = tiny_tokenizer("gpt2")
    rows: Rows = [{"text": text} for text in TEXTS * 4]
    first = digest(jsonl(tmp_path / "a.jsonl", rows))
    assert digest(jsonl(tmp_path / "b.jsonl", rows)) == first, "equal data elsewhere are equal"
    assert digest(str(tmp_path / "a.jsonl"), max_length=8) != first
    assert digest(jsonl(tmp_path / "a.jsonl", rows[1:])) != first
    tokenizer.add_tokens(["good film"])
    assert digest(str(tmp_path / "b.jsonl")) != first


# ---- which examples a direction sees ----


@pytest.mark.slow
@given(seed=st.integers(0, 2**63 - 1), n=st.integers(1, 60), batch_size=st.integers(1, 70))
def test_each_epoch_sees_every_example_once(seed: int, n: int, batch_size: int) -> None:
    seen = np.concatenate([sampling.sample_ids(seed, n, batch, batch_size) for batch in range(2 * n // batch_size + 2)])
    for epoch in range(len(seen) // n):
        assert sorted(seen[epoch * n : (epoch + 1) * n]) == list(range(n))


def test_the_order_never_changes() -> None:
    """Ledgers depend on it: these numbers must hold on every machine and in every later version."""
    assert sampling.permutation(0, 8, 0).tolist() == [6, 5, 3, 2, 4, 1, 7, 0]
    assert sampling.sample_ids(7, 10, 8 * 10**12 + 7, 4).tolist() == [3, 1, 0, 4]
    assert len({tuple(sampling.permutation(seed, 50, epoch)) for seed in range(3) for epoch in range(3)}) == 9


@pytest.mark.parametrize(("method", "batches"), [("mezo", 6), ("fzoo", 2)])
def test_directions_have_batches_of_their_own_or_share_one(method: str, batches: int) -> None:
    class Numbers:
        encoder = SimpleNamespace(seq2seq=False, masked=False)
        of_step = Task.of_step
        train_size = 4 * batches

        def longest_first(self, ids: Any) -> Any:
            return np.sort(ids)

        def divisible_batch(self, ids: Any, step: int) -> Any:
            return tuple(ids.tolist())

    run = task_config({"kind": "causal_lm", "train": "t"}, directions=3, method=method, learning_rate=1.0)
    seen = {batch_for(Numbers(), run, step, k) for step in range(2) for k in range(3)}  # type: ignore[arg-type]
    assert len(seen) == batches and sorted(i for batch in seen for i in batch) == list(range(4 * batches))


def test_examples_of_equal_length_share_a_batch(tmp_path: Path, tiny_tokenizer: Any) -> None:
    """The longest come first, after those of middle length."""
    lengths = np.random.default_rng(0).permutation(np.arange(1, 25)).tolist()
    path = jsonl(tmp_path / "a.jsonl", [{"text": "film " * n, "label": n % 2} for n in lengths])
    data = {"kind": "classification", "train": path, "max_length": 64}
    run = task_config(data, directions=6, directions_per_pass=2, method="mezo", learning_rate=1.0)
    task = load_task(run, tiny_tokenizer("bert"))
    batch_lengths = [batch_for(task, run, 0, k)["attention_mask"].sum(1) for k in range(6)]
    assert [int(row.max() - row.min()) for row in batch_lengths] == [3] * 6
    assert [int(row.max()) - int(batch_lengths[5].max()) for row in batch_lengths] == [12, 8, 20, 16, 4, 0]


def test_evaluations_take_a_random_sample_that_never_changes(tmp_path: Path, tiny_tokenizer: Any) -> None:
    path = jsonl(tmp_path / "a.jsonl", [{"text": "a film", "label": i // 50} for i in range(100)])
    task = {"kind": "classification", "train": path, "eval": path, "score_trained_rows": True}
    loaded = load_task(
        task_config(task, max_eval_samples=20, seed=1, per_direction_batch_size=4), tiny_tokenizer("bert")
    )
    batches = [loaded.eval_batch(i)["labels"] for i in range(loaded.eval_batches)]
    assert [len(labels) for labels in batches] == [6, 7, 7], "at most the rows of the two signs of a direction"
    assert 5 <= int(torch.cat(batches).sum()) <= 15, "the file is sorted by label"
    again = load_task(task_config(task, max_eval_samples=20, seed=2, replicas=5), tiny_tokenizer("bert"))
    assert torch.equal(
        torch.cat(batches), torch.cat([again.eval_batch(i)["labels"] for i in range(again.eval_batches)])
    )
    everything = task_config(task, max_eval_samples=20).model_copy(update={"max_eval_samples": None})
    assert load_task(everything, tiny_tokenizer("bert")).eval_size == 100


@pytest.mark.slow
@pytest.mark.parametrize(("words", "rows"), [(2, 10), (200, 5), (300, 4)])
def test_short_rows_are_evaluated_in_larger_batches_on_any_machines(tmp_path, tiny_tokenizer, words, rows):
    path = jsonl(tmp_path / "a.jsonl", [{"text": "film " * words, "label": i % 2} for i in range(160)])
    task = {"kind": "classification", "train": path, "eval": path, "score_trained_rows": True, "max_length": 512}
    for machines in ({}, {"replicas": 5, "memory": {"kind": "zero3", "shards": 2}}):
        loaded = load_task(task_config(task, per_direction_batch_size=2, **machines), tiny_tokenizer("bert"))
        assert loaded.eval_batches == 160 // rows


# ---- causal language modeling ----


def test_documents_are_packed(tmp_path: Path, tiny_tokenizer: Any) -> None:
    tokenizer = tiny_tokenizer("gpt2")
    texts = [TEXTS[i % 5] for i in range(1500)]
    path = jsonl(tmp_path / "a.jsonl", [{"text": text} for text in texts])
    task = load_task(task_config({"kind": "causal_lm", "train": path, "max_length": 7}), tokenizer)
    stream = [token for text in texts for token in [*tokenizer(text)["input_ids"], tokenizer.eos_token_id]]
    batch = task.batch(range(task.train_size - 1))
    assert [*batch["input_ids"].flatten().tolist(), *task.batch([task.train_size - 1])["labels"][0].tolist()] == stream
    assert torch.equal(batch["labels"], batch["input_ids"]) and batch["attention_mask"].min() == 1
    assert (round(task.tokens_per_example), task.eval_batches, task.num_labels, task.warnings) == (7, 0, None, [])
    assert task.largest_token == max(stream)


def test_little_text_is_one_short_sequence(tmp_path: Path, tiny_tokenizer: Any) -> None:
    tokenizer = tiny_tokenizer("gpt2")
    run = task_config({"kind": "causal_lm", "train": jsonl(tmp_path / "a.jsonl", [{"text": "a film"}])})
    assert tokenizer.batch_decode(load_task(run, tokenizer).batch([0])["labels"]) == ["a film </s>"]
    run = task_config({"kind": "causal_lm", "train": jsonl(tmp_path / "b.jsonl", [{"text": ""}])})
    assert "is empty" in refused(lambda: load_task(run, tokenizer))


@pytest.mark.parametrize("style", ["gpt2", "llama"])
def test_the_loss_is_on_the_completion_alone(tmp_path: Path, tiny_tokenizer: Any, style: str) -> None:
    tokenizer = tiny_tokenizer(style)
    path = jsonl(tmp_path / "a.jsonl", [{"q": "the quick", "text": "fox jumps"}, {"q": "a", "text": "film"}])
    task = load_task(task_config({"kind": "causal_lm", "train": path, "prompt": "{q} brown"}), tokenizer)
    batch = task.batch([0, 1])
    whole = [*tokenizer("the quick brown fox jumps")["input_ids"], tokenizer.eos_token_id]
    assert batch["attention_mask"][:, -1].any(), "no column is all padding"
    assert batch["input_ids"][0][batch["attention_mask"][0] == 1].tolist() == whole
    assert batch["labels"][0].tolist() == [IGNORED] * (len(whole) - 3) + whole[-3:]
    assert batch["labels"][1, -1] == IGNORED, "the shorter row ends in padding"


def test_a_prompt_may_leave_out_what_is_null(tmp_path: Path, tiny_tokenizer: Any) -> None:
    path = jsonl(tmp_path / "a.jsonl", [{"q": None, "text": "jumps"}, {"q": "fox", "text": "jumps"}])
    keys = {"kind": "causal_lm", "train": path}
    task = load_task(task_config({**keys, "prompt": "the{% if q %} {q}{% endif %}"}), tiny_tokenizer("gpt2"))
    assert task.batch([0, 1])["attention_mask"].sum(1).tolist() == [3, 4]
    assert "'q' is undefined" in refused(
        lambda: load_task(task_config({**keys, "prompt": "the {q}"}), tiny_tokenizer("gpt2"))
    )


def test_long_prompts_lose_their_beginning_and_long_completions_their_end(tmp_path: Path, tiny_tokenizer: Any) -> None:
    tokenizer = tiny_tokenizer("llama")
    rows = [
        {"q": "the quick brown fox", "text": "jumps over"},
        {"q": "a good", "text": "the lazy dog and the quick brown fox"},
        {"q": "a", "text": "film"},
    ]
    path = jsonl(tmp_path / "a.jsonl", rows)
    task = load_task(task_config({"kind": "causal_lm", "train": path, "prompt": "{q}", "max_length": 6}), tokenizer)
    batch = task.batch([0, 1])
    assert tokenizer.batch_decode(batch["input_ids"]) == ["<s> brown fox jumps over </s>", "<s> a good the lazy dog"]
    assert (batch["labels"] != IGNORED).sum(1).tolist() == [3, 3]
    assert task.warnings == [f"{path}: 2 of 3 examples were cut to task.max_length."]


# ---- classification with a head ----


def classified(tokenizer: Any, labels: list[Any], folder: Path, held_out: list[Any] | None = None, **keys: Any) -> Any:
    rows = [{"text": TEXTS[i % 5], "b": "the run", "label": label} for i, label in enumerate(labels)]
    task = {"kind": "classification", "train": jsonl(folder / "a.jsonl", rows), **keys}
    if held_out is not None:
        task["eval"] = jsonl(folder / "b.jsonl", [{"text": "a film", "b": "a", "label": label} for label in held_out])
    return load_task(task_config(task), tokenizer)


@pytest.mark.parametrize(("style", "pair"), [("bert", None), ("bert", "b"), ("roberta", "b"), ("gpt2", None)])
def test_texts_and_pairs_are_tokenized_as_by_the_tokenizer(
    tmp_path: Path, tiny_tokenizer: Any, style: str, pair: str | None
) -> None:
    tokenizer = tiny_tokenizer(style)
    batch = classified(tokenizer, [0, 1, 0], tmp_path, text_pair_column=pair).batch([2, 1])
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    texts = [TEXTS[2], TEXTS[1]], ["the run"] * 2 if pair else None
    expected = tokenizer(*texts, padding=True, return_tensors="pt")
    for name, tensor in batch.items():
        assert name == "labels" or torch.equal(tensor, expected[name]), name
    assert ("token_type_ids" in batch) == (style == "bert" and pair is not None)


def test_long_texts_are_cut_and_counted(tmp_path: Path, tiny_tokenizer: Any) -> None:
    task = classified(tiny_tokenizer("bert"), [0, 1, 0], tmp_path, max_length=5)
    assert task.batch([0])["input_ids"].shape == (1, 5)
    assert "2 of 3 examples were cut to task.max_length" in task.warnings[-1]


# ---- what a task is given, and keeps ----


class ReadsAnyKey(CausalEncoder):
    def __init__(self, config: RunConfig, tokenizer: Any) -> None:
        super().__init__(config, tokenizer)
        assert isinstance(config, RunConfig)


def test_a_users_encoder_gets_the_whole_configuration_for_every_form(
    tmp_path: Path, tiny_tokenizer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [jsonl(tmp_path / f"{name}.jsonl", [{"q": "the", name: "fox"}]) for name in ("text", "reply")]
    run = task_config({"kind": "causal_lm", "train": files, "prompt": "{q}", "other_forms": [{"text_column": "reply"}]})
    built_in = load_task(run, tiny_tokenizer("gpt2"))
    monkeypatch.setattr(CausalLMTask, "encoder", f"{__name__}:ReadsAnyKey")
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    own = load_task(run, tiny_tokenizer("gpt2"))
    assert isinstance(own.encoder, ReadsAnyKey)
    assert own.digest == built_in.digest and own.train_size == 2


def test_a_task_ends_with_its_last_user(tmp_path: Path, tiny_tokenizer: Any) -> None:
    """The processes of its reward functions end with it, and must not wait for the garbage collector."""
    run = task_config({"kind": "causal_lm", "train": jsonl(tmp_path / "a.jsonl", [{"text": text} for text in TEXTS])})
    task = weakref.ref(load_task(run, tiny_tokenizer("gpt2")))
    assert task() is None
