"""What three lines give on a plain table: each recipe at its defaults, beside two usual ways to get a classifier.

The run file has `model`, `task: {train: train.csv, eval: test.csv}` and a recipe's line. Runs are in this process,
without Ray. The peers are logistic regression on TF-IDF of words and word pairs, and transformers' Trainer with `peft`
(r = 8 on all linear layers, a rate of 0.0005, one epoch in batches of 16). A table is a fixed random sample of a data
set, with at most 300 held-out rows. Each pair of a model and a table is recorded when it is done.

python -m benchmarks.learning.first_results DATA [--cases decoder/trec-320 ...] [--recipes adamw ...]
"""

from __future__ import annotations

import argparse
import csv
import json
import random
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.support.common import ALL_HELD_OUT
from benchmarks.support.figures import Figure, record
from tests.support.local_run import LocalRun
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.step.loading.load import load_model, make_trainable_file
from zoray.step.loading.task import load_task

MODELS = {"decoder": "distilbert/distilgpt2", "encoder": "sentence-transformers/all-MiniLM-L6-v2"}

CHOOSING = ("banking8-320", "trec-320", "sst2-320")
"""The tables on which the defaults were chosen."""

REPORTED = ("banking-640",)

RECIPES = {"head": "trainable: head", "adamw": "optimizer: adamw", "calibrated": "trainable: calibrated"}

HELD_OUT = 300
PEFT_RATE = 5e-4

Rows = list[tuple[str, str]]


def sample(data: Path, table: str, held_out: bool) -> Rows:
    """Return the texts and labels of a table such as `trec-320`."""
    name, _, size = table.partition("-")
    if name.startswith("banking"):
        with (data / name / ("test.csv" if held_out else "train.csv")).open(newline="") as file:
            rows = [(row["text"], row["category"]) for row in csv.DictReader(file)]
    else:
        lines = (data / name / ("validation.jsonl" if held_out else "train.jsonl")).read_text().splitlines()
        rows = [(row.get("text") or row["sentence"], f"class {row['label']}") for row in map(json.loads, lines)]
    random.Random(0).shuffle(rows)
    return rows[: HELD_OUT if held_out else int(size)]


def of_recipe(case: str, model: str, recipe: str, train: Rows, test: Rows) -> Figure:
    """Train a recipe. `preparing` is the CPU time of its probe and calibration, over that of the rest of the run."""
    with TemporaryDirectory() as folder:
        for name, rows in (("train.csv", train), ("test.csv", test)):
            with Path(folder, name).open("w", newline="") as file:
                csv.writer(file).writerows([("text", "label"), *rows])
        path = Path(folder, "run.yaml")
        path.write_text(f"model: {model}\ntask: {{train: train.csv, eval: test.csv}}\n{RECIPES[recipe]}\n")
        config = load(path, ["max_eval_samples=null", ALL_HELD_OUT])
        task = load_task(config, load_tokenizer(config.model_keys))
        loaded = load_model(config, num_labels=task.num_labels, id2label=task.id2label)
        began = time.process_time()
        trainable_file = make_trainable_file(config, loaded, task)
        preparing = time.process_time() - began
        run = LocalRun(config, task, loaded, trainable_file=trainable_file)
        first = run.evaluate()
        list(run.steps())
        last = run.evaluate()
        seconds = time.process_time() - began
    return Figure(
        f"{case}: {recipe}",
        accuracy=last.accuracy,
        loss=last.loss,
        first_accuracy=first.accuracy,
        first_loss=first.loss,
        seconds=seconds,
        preparing=preparing / (seconds - preparing),
    )


def of_tfidf(train: Rows, test: Rows) -> float:
    """Fit the logistic regression, with the weak penalty that suits such features."""
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline

    features = TfidfVectorizer(ngram_range=(1, 2), sublinear_tf=True)
    pipeline = make_pipeline(features, LogisticRegression(C=30, max_iter=1000)).fit(*zip(*train, strict=True))
    return float(pipeline.score(*zip(*test, strict=True)))


def of_peft(name: str, train: Rows, test: Rows) -> float:
    """Train as transformers' guide to text classification does, with LoRA."""
    import peft
    import transformers

    classes = sorted({label for _, label in train})
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    torch.manual_seed(0)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        name, num_labels=len(classes), pad_token_id=tokenizer.pad_token_id, dtype=torch.float32
    )
    model = peft.get_peft_model(
        model, peft.LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=16, target_modules="all-linear")
    )

    def examples(rows: Rows) -> list[dict[str, Any]]:
        return [{**tokenizer(text), "label": classes.index(label)} for text, label in rows]

    with TemporaryDirectory() as folder:
        sizes = {"per_device_train_batch_size": 16, "per_device_eval_batch_size": 16, "num_train_epochs": 1}
        quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "use_cpu": True}
        arguments = transformers.TrainingArguments(folder, learning_rate=PEFT_RATE, **sizes, **quiet)
        trainer = transformers.Trainer(model, arguments, train_dataset=examples(train), processing_class=tokenizer)
        trainer.train()
        predicted = trainer.predict(examples(sorted(test, key=lambda row: len(row[0]))))
    return float((predicted.predictions.argmax(1) == predicted.label_ids).mean())


def main() -> None:
    """Measure and record each case."""
    cases = [f"{model}/{table}" for table in (*CHOOSING, *REPORTED) for model in ("decoder", "encoder")]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="+", default=cases, help="MODEL/DATA_SET-ROWS")
    parser.add_argument("--recipes", nargs="+", default=[*RECIPES, "tfidf", "peft"])
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for case in arguments.cases:
        kind, table = case.split("/")
        train = sample(arguments.data, table, held_out=False)
        classes = {label for _, label in train}  # a small sample may lack one
        test = [row for row in sample(arguments.data, table, held_out=True) if row[1] in classes]
        for recipe in arguments.recipes:
            if recipe in RECIPES:
                figure = of_recipe(f"{kind} {table}", MODELS[kind], recipe, train, test)
            elif recipe == "tfidf":
                figure = Figure(f"{table}: tfidf", accuracy=of_tfidf(train, test))
            else:
                figure = Figure(f"{kind} {table}: peft", accuracy=of_peft(MODELS[kind], train, test))
            record(__file__, [figure])


if __name__ == "__main__":
    main()
