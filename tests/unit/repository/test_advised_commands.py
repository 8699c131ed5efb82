"""Each command and `key=value` that a message advises parses, and works for the kind of run that gets the advice."""

import ast
import json
import re
import shutil

import pytest
import typer
from typer.testing import CliRunner

from launch.cli import app
from tests.support.advice import loaded, write_inputs
from tests.support.paths import ROOT
from tests.support.schema_keys import declared_keys
from tests.support.without_ray import without_ray
from zoray.errors import ConfigError
from zoray.run_file.other_trainers.source import GivenKeys
from zoray.run_file.other_trainers.table import RULES
from zoray.run_file.yaml12 import parse

VERBS = typer.main.get_command(app).commands
GAP = "\0"
COMMAND = re.compile(r"(?:`|^ *)zoray (\w+)([^`]*)")
SETTING = re.compile(r"(?<![\w./{-])(?<!-- )([a-z_]+(?:\.[a-z_]+)*)=('[^']*'|[^\s,;`)]*[^\s,;`).])")
NO_YAML = re.compile(f"[A-Z%&{GAP}]|^{{'|^'{{|^'__|:$")
"""A value with a placeholder, an argument in Python, a URL's query, or a value with its sentence's colon."""

TEXTS = {"kind": "causal_lm", "train": "rows.jsonl", "prompt": "{prompt}", "text_column": "chosen"}
LABELS = {"kind": "classification", "train": "rows.jsonl", "text_column": "chosen"}
ADAMW = {"optimizer": "adamw", "batch_size": 2}
KINDS = {
    "completions": ADAMW | {"task": TEXTS},
    "documents": {"trainable": "lora", "task": TEXTS | {"prompt": None}},
    "dpo": ADAMW | {"task": {"kind": "multiple_choice", "train": "rows.jsonl", "prompt": "{prompt}"}, "loss": "dpo"},
    "rewards": ADAMW | {"task": {"kind": "reward", "train": "rows.jsonl", "reward": "zoray.rewards:exact"}},
    "classifier": ADAMW | {"task": LABELS},
    "label words": ADAMW
    | {
        "task": {
            "kind": "classification",
            "train": "rows.jsonl",
            "prompt": "{chosen}",
            "label_words": {0: "a", 1: "the"},
        }
    },
}
KINDS["dpo"]["task"]["choices"] = ["chosen", "rejected"]
KINDS["rewards"]["task"] |= {"max_new_tokens": 2, "samples": 2}


def messages():
    """Yield the place and the text of each string in the source that is no docstring. `GAP` stands for a field."""
    for path in (path for package in ("zoray", "actors", "launch") for path in (ROOT / package).rglob("*.py")):
        tree = ast.parse(path.read_text())
        inner = {part for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
        inner |= {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        for node in ast.walk(tree):
            parts = node.values if isinstance(node, ast.JoinedStr) else [node]
            if node not in inner and isinstance(node, ast.JoinedStr | ast.Constant):
                texts = [part.value if isinstance(part, ast.Constant) else GAP for part in parts]
                if all(isinstance(text, str) for text in texts):
                    yield f"{path.relative_to(ROOT)}:{node.lineno}", "".join(texts)


@pytest.fixture(scope="module")
def texts():
    return list(messages())


def fault_of_command(verb, rest):
    if verb not in VERBS:
        return f"there is no verb {verb}"
    command = VERBS[verb]
    commands = [command, *getattr(command, "commands", {}).values()]
    options = {name for one in commands for option in one.params for name in (*option.opts, *option.secondary_opts)}
    unknown = set(re.findall(r"(?<!\S)--[a-z-]+", rest.partition("|")[0])) - options - {"--help"}
    return f"{verb} has no {unknown}" if unknown else None


@pytest.mark.slow
def test_each_command_has_its_verb_and_options(texts):
    commands = [(place, *match) for place, text in texts for match in COMMAND.findall(text)]
    assert len(commands) > 100 and fault_of_command("scale", "RUN --exclud w1")
    assert not {place: fault for place, *words in commands if (fault := fault_of_command(*words))}


@pytest.mark.slow
def test_each_key_exists_and_some_run_accepts_its_value(texts, tmp_path):
    keys = {".".join(filter(None, key)) for key in declared_keys()}
    sections = {key.partition(".")[0] for key in keys if "." in key} - {"sites"}
    settings = [(place, *match) for place, text in texts if " " in text for match in SETTING.findall(text)]
    assert not {place: key for place, key, _ in settings if key.partition(".")[0] in sections and key not in keys}
    literal = {(key, value) for _, key, value in settings if key in keys and not NO_YAML.search(value)}
    assert len(literal) > 10
    write_rows(tmp_path)
    assert not [setting for setting in literal if not any(accepts(tmp_path, run, *setting) for run in KINDS.values())]


def write_rows(folder):
    write_inputs(folder)
    shutil.copytree(ROOT / "tests" / "model", folder / "model", dirs_exist_ok=True)
    row = {"prompt": "the film", "rejected": " no", "answer": "a"}
    rows = [row | {"chosen": f" is number {number} of them all", "label": number % 2} for number in range(8)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def accepts(folder, run, key, text):
    value = parse(text.strip("'"), "advice")
    section, _, name = key.partition(".")
    change = {section: {**run.get(section, {}), name: value}} if name else {key: value}
    try:
        loaded(folder, {"model": "model", "max_steps": 2, **run, **change})
    except ConfigError:
        return False
    return True


@pytest.mark.release
@pytest.mark.parametrize("kind", KINDS)
def test_the_commands_that_a_conversion_or_a_refusal_advises_work_for_the_run(kind, tmp_path, monkeypatch):
    def zoray(*words):
        return CliRunner().invoke(app, words)

    write_rows(tmp_path)
    monkeypatch.chdir(tmp_path)
    keys = {"model": "model", "max_steps": 1, "run_name": "r", "replicas": 1, **KINDS[kind]}
    if kind == "rewards":  # the tiny model earns no exact match, and a run without a signal fails
        keys["task"] = keys["task"] | {"reward": "tests.support.reward_functions:variety", "max_new_tokens": 8}
    (tmp_path / "run.yaml").write_text(json.dumps(keys))
    with without_ray():
        assert zoray("train", "run.yaml").exit_code == 0
    notes = " ".join(rule(True, GivenKeys(keys, tmp_path)).note for rule in set(RULES.values()))
    advised = {verb for verb, _ in COMMAND.findall(notes)}
    arguments = {
        "answers": ["r"],
        "eval": ["r"],
        "export": ["r", "--to=out"],
        "plan": ["run.yaml"],
        "preview": ["run.yaml"],
    }
    assert advised - arguments.keys() <= {"resume", "stop", "tune"}  # these need a run in progress, or take long
    assert ("answers" in advised) == (keys["task"]["kind"] != "classification")
    for verb, words in arguments.items():
        error = zoray(verb, *words).exception
        assert error is None or (verb not in advised and isinstance(error, ConfigError)), (verb, error)
        if error is not None:
            (verb,) = [match[0] for match in COMMAND.findall(error.advice)] or [verb]
            assert re.search("task.eval=PATH", error.advice), error
            assert zoray(verb, "r", "task.eval=rows.jsonl", "task.score_trained_rows=true").exception is None
