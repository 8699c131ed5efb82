"""Each version of the data rules gives the examples that it gave in a release, on rows where the versions differ."""

import hashlib
import json
from pathlib import Path

import pytest
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer

from tests.support.paths import ROOT
from zoray._core.data.encoders.supervised import CausalEncoder
from zoray._core.data.load import load_task
from zoray._core.schema import RunConfig
from zoray.errors import DataError

MODEL = str(ROOT / "tests" / "model")
HERE = Path(__file__).parent

END = "<|endoftext|>"
CHAT = [{"role": role, "content": f"turn {number}"} for number, role in enumerate(["user", "assistant"] * 2)]
CELLS = ["a cat", f"{END}a cat{END}", "long words " * 3000, ["a", "b"], 7, CHAT, CHAT[:1], CHAT[1:2], json.dumps(CHAT)]
REWARD = {"kind": "reward", "prompt": "{text}", "reward": "zoray.rewards:valid_json", "max_new_tokens": 4}
TASKS = {
    "documents": {"kind": "causal_lm"},
    "completions": {"kind": "causal_lm", "prompt": "{other}"},
    "prompts": {"kind": "causal_lm", "prompt": "{text}", "text_column": "other"},
    "optional": {"kind": "causal_lm", "prompt": "{other}{% if input %}{input}{% endif %}"},
    "chat": {"kind": "causal_lm", "prompt": "{other}", "chat": True},
    "head": {"kind": "classification"},
    "words": {"kind": "classification", "prompt": "{text}", "label_words": {"no": "bad", "yes": "good"}, "examples": 2},
    "choices": {"kind": "multiple_choice", "prompt": "{other}", "choices": ["text", "label"], "answer": "0"},
    "generation": {"kind": "generation", "prompt": "{text}", "answer": "other", "max_new_tokens": 4},
    "reward": REWARD,
    "plain reward": {**REWARD, "chat": False},
}


def make_config(task, rules):
    return RunConfig.model_validate({"model": MODEL, "max_steps": 1, "task": task, "data_rules": rules})


def digest(name, rules, folder):
    """Return one digest of the examples or the refusals of a task, for all of `CELLS`."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.chat_template = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    tokenizer.chat_template += "{% if add_generation_prompt %}assistant:{% endif %}"
    framing = TemplateProcessing(single=f"{END} $A {END}", special_tokens=[(END, tokenizer.eos_token_id)])
    tokenizer.backend_tokenizer.post_processor = framing
    results = []
    for number, (cell, label) in enumerate([*((cell, "yes") for cell in CELLS), ("a cat", "YES")]):
        cells = {"text": cell, "other": "a dog", "system": "be brief", "schema": "{}"}
        rows = [{**cells, "label": text} for text in ("no", "yes", label)]
        path = folder / f"{number}.jsonl"
        path.write_text("\n".join(map(json.dumps, rows)))
        try:
            results.append(load_task(make_config({**TASKS[name], "train": str(path)}, rules), tokenizer).digest)
        except DataError:
            results.append("refused")
    return hashlib.sha256(" ".join(results).encode()).hexdigest()[:16]


@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "rules"), [("bdb4d72", 1), ("bdb4d72", 2), ("0.3.0", 3), ("0.4.0", 4), ("0.5.0", 5), ("0.6.0", 6)]
)
@pytest.mark.parametrize("name", TASKS)
def test_the_examples_are_those_of_the_release(name, release, rules, tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    assert digest(name, rules, tmp_path) == json.loads((HERE / release / "tokens.json").read_text())[name][rules - 1]


def test_a_subclass_of_an_encoder_inherits_the_rules_of_its_run():
    class Shouting(CausalEncoder):
        def text(self, prompt, cells, place):
            return super().text(prompt, cells, place).upper()

    encoder = Shouting(make_config({"kind": "causal_lm", "train": "t"}, 1), AutoTokenizer.from_pretrained(MODEL))
    assert encoder.text("{x}", {"x": ["a"]}, "row 1") == "['A']"
