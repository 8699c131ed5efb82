"""What an export's card says of a stored run: the code that uses the model, and the held-out scores."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from itertools import islice
from typing import Any

from actors.metrics.status import evaluation_of
from launch.results import stored
from zoray.data.encoders import is_built_in, make_encoder
from zoray.data.encoders.choices import prompt_with_examples
from zoray.data.forms import files_by_form
from zoray.data.held_out import overlap_sentence
from zoray.data.source import find_files
from zoray.errors import ZorayError
from zoray.ledger.evaluation import comparable_rows
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run.model_card import Usage
from zoray.run.usage.code import Code, code_of
from zoray.run.usage.comparison import first_difference
from zoray.run.usage.generation import generation_note
from zoray.run.usage.servers import server_notes
from zoray.run_file.recipe_choice import describe_method
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import ClassificationTask, GenerationTask, LabelWordsTask

_COMPARED_ROWS = 16

_OWN_TASK = "The run had a task of its own, whose code turns rows into tokens. That code is not in this export."

_ROWS = "`predict` takes rows with the columns of the training data, and runs them as one batch. They need no answer."

_PIPELINE = (
    'The model also works in `pipeline("text-classification", model=model, tokenizer=tokenizer, truncation=True)`.'
)

_PAIRS = 'A pair is `{"text": ..., "text_pair": ...}` there.'

_PREFERENCES = "To let the model answer a row's prompt, call `generate([prompt_tokens(row)])`."

_EPISODES = (
    "The model was trained on episodes, and `predict` returns the first turn. The code of the tools and of the "
    "environment is not in this export. Add what they return to the messages, and get the next turn from "
    "`generate([chat_tokens(messages, {})])`; without a chat template, from `generate([text_tokens(text)])`."
)

UNKNOWN_TOOLS = "the run has not recorded the schemas of its tools, if it had any: --trust imports them for the card"


def whole_prompt(folder: RunFolder, config: RunConfig, ledger: Ledger, tokenizer: Any) -> str:
    """Return the prompt of a run with label words, after its few-shot examples."""
    recorded = ledger.header.get("prompt")
    if recorded is None and stored.has_examples(config):
        # This checks that the data, and so the examples, are still the run's.
        stored.open_task(config, ledger, tokenizer, folder.address)
    return recorded or prompt_with_examples(config, tokenizer)


def completed_header(folder: RunFolder, config: RunConfig, ledger: Ledger, tokenizer: Any, trust: bool) -> Header:
    """Return the ledger's header with the prompt of label words; with `trust`, also with any tools that it lacks."""
    header = ledger.header.copy()
    task = config.task
    if isinstance(task, LabelWordsTask):
        header["prompt"] = whole_prompt(folder, config, ledger, tokenizer)
    if isinstance(task, RewardTask) and trust and lacks_tools(config, header):
        with suppress(ZorayError):  # the card and the command say that they are missing
            header["tools"] = json.dumps(task.toolbox.schemas())
    return header


def lacks_tools(config: RunConfig, header: Header) -> bool:
    """Return whether a run has episodes, and its header does not say with which tools."""
    return isinstance(config.task, RewardTask) and config.task.has_turns and "tools" not in header


def usage_of(folder: RunFolder, config: RunConfig, header: Header, tokenizer: Any, step: int) -> Usage:
    """Return the card's code and text for the model of a step."""
    scores = f"{_training(folder, config, step)}\n\n{_scores(folder, config, step)}"
    if not is_built_in(config.task):
        return Usage("", _OWN_TASK, scores)
    with quiet():
        codes = [code_of(config.model_copy(update={"task": form}), tokenizer, header) for form in config.task.forms]
        script, *others = dict.fromkeys(code.script() for code in codes)
    settings = generation_note(config, header) if codes[0].generates else ""
    paragraphs = [_ROWS, *_remarks(config, header, codes[0]), *filter(None, [settings])]
    for other in others:
        paragraphs += ["## Rows with other columns", "Load the model as above.", f"```python\n{other}\n```"]
    if codes[0].generates:
        paragraphs += server_notes(config, header, tokenizer)
    return Usage(script, "\n\n".join(paragraphs), scores)


def compare_with_run(config: RunConfig, header: Header, exported: Any) -> str | None:
    """Return a warning if the card's code and the `exported` tokenizer read the first rows otherwise than the run.

    Only local files are read, and no hidden data. An episode's prompt is made by the user's code, and is left out.
    """
    task = config.task
    paths = task.eval or task.train
    if config.hides_data or getattr(task, "has_turns", False):
        return None
    if not all(map(os.path.exists, listed(paths))):
        return None
    tokenizer = load_tokenizer(config.model_keys)
    held_out = task.eval is not None
    with quiet(), suppress(ZorayError):  # an export needs no data, so they may have changed
        files = find_files(paths, held_out=held_out, warn=stored.ignore_warning)
        for form, of_form in files_by_form(task, files):
            keys = config.model_copy(update={"task": form})
            encoder = make_encoder(keys, tokenizer)
            if "prompt" in header and encoder.task.prompt != header["prompt"]:
                return None  # changed data give other few-shot examples
            rows = list(islice(encoder.read(of_form, stored.ignore_warning, held_out), _COMPARED_ROWS))
            if difference := first_difference(code_of(keys, tokenizer, header), exported, encoder, rows):
                return f"the card's code {difference}. `zoray preview` shows what the model has read of such rows"
    return None


def _remarks(config: RunConfig, header: Header, code: Code) -> list[str]:
    task = config.task
    if isinstance(task, ClassificationTask):
        return [f"{_PIPELINE} {_PAIRS}" if task.text_pair_column else _PIPELINE]
    if lacks_tools(config, header):
        return [_EPISODES, "The run has not recorded its tools. If it had any, put their JSON schemas into `TOOLS`."]
    if "tools" in header:
        return [_EPISODES]
    return [_PREFERENCES] if code.kind == "choices" and code.generates else []


def _training(folder: RunFolder, config: RunConfig, step: int) -> str:
    """Return the section on how the model was trained. It has no number of hidden rows."""
    examples = not config.hides_data and (folder.read_state().get("training_examples") or config.expected_examples)
    settings = {
        "method": describe_method(config),
        "trained weights": config.trainable_name,
        "learning rate": config.learning_rate and f"{config.learning_rate:g}",
        "examples in a step": config.plan.distinct_examples,
        "steps": f"{step} of {config.max_steps}",
        "training examples": examples and f"{examples:,}",
    }
    rows = (f"| {name} | {value} |" for name, value in settings.items() if value)
    return "\n".join(["## Training", "", "| setting | value |", "|---|---|", *rows])


def _scores(folder: RunFolder, config: RunConfig, step: int) -> str:
    """Return the section with the run's evaluations of a step, and of the model before training."""
    task = config.task
    cells = {}
    overlap = []
    first = "before training"
    with suppress(KeyError, TypeError):  # a damaged table must not stop an export
        for row in comparable_rows(folder.rows("evaluations")):
            macro_f1 = "" if row.get("macro_f1") is None else f", macro F1 {row['macro_f1']:.4f}"
            cells[row["step"]] = f"{evaluation_of(row).text(task.metric)}{macro_f1} | {row['count']}"
            if row.get("probe_rows"):
                first += ": a linear probe"
            if count := row.get("also_trained"):
                overlap = ["", overlap_sentence(count, max(count, row["count"]))]
    if step not in cells:
        return f"## Held-out scores\n\nThe run has no evaluation of this model, that of step {step}."
    lines = ["## Held-out scores", "", "| model | scores | examples |", "|---|---|---|"]
    for number, name in {0: first, step: f"this one, of step {step}"}.items():
        if number in cells:
            lines.append(f"| {name} | {cells[number]} |")
    lines += overlap
    if task.metrics:
        named = ", ".join(f"`{name}`" for name in task.metrics)
        lines += ["", f"The model's greedy answers were scored by {named}. Higher is better."]
    if config.loss == "dpo":
        lines += ["", "These are DPO's scores, which compare each answer's log-likelihood with that before training."]
    elif isinstance(task, GenerationTask) and ":" not in config.objective:
        lines += ["", "The accuracy is the share of exact matches, and the score is the F1 of the words."]
    elif isinstance(task, RewardTask) and task.temperature and not config.recipe_rules.backpropagates:
        lines += ["", f"These completions were sampled at temperature {task.temperature:g}; the code below is greedy."]
    return "\n".join(lines)
