"""Pairs of a chosen and a rejected reply, in each of TRL's forms."""

import json

from tests.support.prompts import TOKENIZER
from zoray.run_file.load import load

TRIPLES = [
    ("Return the name of", " the file", " a list of all values"),
    ("If the list is empty,", " return None", " raise"),
]


def rows_in(form):
    rows = []
    for prompt, chosen, rejected in TRIPLES:
        if "chat" in form:
            prompt = [{"role": "user", "content": prompt}]
            chosen, rejected = ([{"role": "assistant", "content": text.strip()}] for text in (chosen, rejected))
        explicit = {"prompt": prompt, "chosen": chosen, "rejected": rejected}
        rows.append({"chosen": prompt + chosen, "rejected": prompt + rejected} if "implicit" in form else explicit)
    return rows


def configure_pairs(folder, form="texts", **keys):
    (folder / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows_in(form)))
    task = {"train": "pairs.jsonl", "eval": "pairs.jsonl", "score_trained_rows": True}
    keys = {"model": TOKENIZER.name_or_path, "task": task, "max_steps": 3, "batch_size": 2, **keys}
    (folder / "run.yaml").write_text(json.dumps(keys))
    return load(folder / "run.yaml")
