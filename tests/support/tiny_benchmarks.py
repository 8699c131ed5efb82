"""A copy of the checkout in which the benchmarks have their tiny size, with stand-ins for all that they read.

Whatever a script writes into the checkout, such as a picture, lands in the copy. Its models are in a cache of the hub
under their real names, and its data are made up.
"""

from __future__ import annotations

import csv
import random
import runpy
import shutil
from pathlib import Path
from pydoc_data.topics import topics

import torch
import transformers

from benchmarks.support.common import LARGER_MODEL, TINY_MARK, write_rows
from benchmarks.support.common import MODEL as CHAT_MODEL
from tests.support.paths import MODEL, ROOT

_COPIED = ("benchmarks", "configs", "docs")
_LINKED = ("actors", "launch", "tests", "zoray")

_NAMES = {
    "llama": (CHAT_MODEL, LARGER_MODEL, "HuggingFaceTB/SmolLM2-360M-Instruct"),
    "gpt2": ("distilbert/distilgpt2", "openai-community/gpt2"),
    "roberta": (
        "FacebookAI/roberta-base",
        "FacebookAI/roberta-large",
        "distilbert/distilbert-base-uncased",
        "distilbert/distilroberta-base",
        "sentence-transformers/all-MiniLM-L6-v2",
    ),
}
_LABEL_WORDS = (
    " terrible great neutral polite Description Entity Expression Human Location Number"
    " account billing shipping technical\npositive\nPositive\nnegative\nNegative"
)
"""Each must be one token."""

_CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_PROMPTS = (
    "Review: film 1 is good .\nIs it positive or negative? Answer in one word.",
    "Tom is 51 and lives in Lima.\nReturn the city and the age as JSON.",
)
_REPLIES = ("positive", "negative", "It is positive", '{"city": "Oslo", "age": 30}')
_ROWS = {"train": 384, "validation": 16}
_TOPICS = ("file", "list", "name", "class", "line", "number")


def make_tree(tree: Path) -> dict[str, str]:
    """Fill an empty folder, and return the environment variables of the scripts that run in it."""
    for name in _COPIED:
        shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("data", "model", "runs", ".*"))
    for name in _LINKED:
        (tree / name).symlink_to(ROOT / name)
    (tree / TINY_MARK).touch()
    for family, names in _NAMES.items():
        _save_model(family, tree / "models" / family)
        for name in names:
            _add_to_cache(tree / "hub", name, tree / "models" / family)
    _write_data(tree / "DATA")
    _write_examples(tree)
    changes = [(0, "add", f"node{number}") for number in range(8)]
    changes += [(200_000, "remove", "node3"), (300_000, "add", "node8"), (600_000, "remove", "node0")]
    _write_csv(tree / "TRACE", changes)
    return {
        "PYTHONPATH": str(tree),
        "HF_HUB_CACHE": str(tree / "hub"),
        "HF_HUB_OFFLINE": "1",
        "OMP_WAIT_POLICY": "passive",  # some scripts take all cores, and spinning threads crawl beside other tests
    }


def _save_model(family: str, folder: Path) -> None:
    special = {
        "llama": {"eos_token": "<|im_end|>", "pad_token": "<|im_end|>", "extra_special_tokens": ["<|im_start|>"]},
        "gpt2": {},
        "roberta": {"pad_token": "<pad>", "mask_token": transformers.AddedToken("<mask>", lstrip=True)},
    }
    texts = [*topics.values(), *[_LABEL_WORDS] * 1000]
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL).train_new_from_iterator(texts, 2040)
    tokenizer.add_special_tokens(special[family])
    tokenizer.model_max_length = 4096 if family == "llama" else 512
    keys = {"hidden_size": 64, "num_hidden_layers": 3, "num_attention_heads": 2, "vocab_size": 2048}
    keys |= {f"{kind}_token_id": getattr(tokenizer, f"{kind}_token_id") for kind in ("bos", "eos", "pad")}
    torch.manual_seed(0)
    if family == "llama":
        tokenizer.chat_template = _CHAT_TEMPLATE
        keys |= {"intermediate_size": 128, "max_position_embeddings": 4096, "tie_word_embeddings": True}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**keys))
        _teach_replies(model, tokenizer)
    elif family == "gpt2":
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**keys))
    else:
        keys |= {"intermediate_size": 128, "max_position_embeddings": 514 + tokenizer.pad_token_id}
        model = transformers.RobertaForMaskedLM(transformers.RobertaConfig(**keys))
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def _teach_replies(model, tokenizer) -> None:
    """Let some completions earn a reward, and others none. A random model's would all have the same."""
    chats = [
        [{"role": "user", "content": prompt}, {"role": "assistant", "content": reply}]
        for prompt in _PROMPTS
        for reply in _REPLIES
    ]
    batch = tokenizer.apply_chat_template(chats, padding=True, return_dict=True, return_tensors="pt")
    turns = (batch["input_ids"] == tokenizer.convert_tokens_to_ids("<|im_start|>")).cumsum(1)
    labels = batch["input_ids"].masked_fill((turns < 2) | (batch["attention_mask"] == 0), -100)
    optimizer = torch.optim.AdamW(model.parameters(), 0.002, betas=(0.9, 0.95))
    for _ in range(100):
        optimizer.zero_grad()
        model(**batch, labels=labels).loss.backward()
        optimizer.step()


def _add_to_cache(cache: Path, name: str, model: Path) -> None:
    commit = "0" * 40
    repository = cache / f"models--{name.replace('/', '--')}"
    shutil.copytree(model, repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)


def _review(number: int) -> dict[str, object]:
    return {"sentence": f"film {number} is {('bad', 'good')[number % 2]} .", "label": number % 2}


def _numbers(split: str) -> range:
    """Return the numbers of a split's rows. No other split has them."""
    first = 0 if split == "train" else _ROWS["train"]
    return range(first, first + _ROWS[split])


def _write_data(data: Path) -> None:
    """Write the data sets of benchmarks/README.md."""
    makers = {
        "sst2": _review,
        "trec": lambda n: {"text": f"What is {_TOPICS[n % 6]} {n} ?", "label": n % 6},
        "e2e": lambda n: {"facts": f"name[{n}]", "text": f"{n} is a {_TOPICS[n % 6]}."},
        "gsm8k": lambda n: {"question": f"What is {n} and 2?", "answer": f"{n}+2=<<{n}+2={n + 2}>>{n + 2}"},
        "rte": lambda n: {"premise": f"This is line {n}."},
        "polite": lambda n: {"prompt": f"Return {n}.", "chosen": f" Here is {n}.", "rejected": f" Not {n}."},
    }
    for split, table in (("train", "train.csv"), ("validation", "test.csv")):
        for name, make in makers.items():
            write_rows(data / name / f"{split}.jsonl", map(make, _numbers(split)))
        # Five intents, so that a script which takes every fourth row has them all.
        intents = [(f"Where is my {_TOPICS[n % 5]} {n}?", _TOPICS[n % 5]) for n in _numbers(split)]
        _write_csv(data / "banking8" / table, [("text", "category"), *intents])


def _write_examples(tree: Path) -> None:
    """Write what configs/quickstart/prepare.py would download, and let it and make_data.py make the rest."""
    quickstart = tree / "configs" / "quickstart"
    shutil.copytree(tree / "models" / "llama", quickstart / "model")
    numbers = random.Random(0).sample(range(1000), 400)
    write_rows(quickstart / "data" / "reviews.jsonl", map(_review, numbers[16:]))
    write_rows(quickstart / "data" / "reviews-eval.jsonl", map(_review, numbers[:16]))
    runpy.run_path(str(tree / "configs" / "reward" / "make_data.py"), run_name="__main__")
    for held_out in tree.glob("configs/*/data/*-eval.jsonl"):
        held_out.write_text("".join(held_out.read_text().splitlines(keepends=True)[: _ROWS["validation"]]))


def _write_csv(path: Path, rows) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(rows)
