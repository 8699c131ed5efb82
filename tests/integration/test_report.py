"""`make bench-gpu` prints its report, here on the CPU and with a tiny model."""

import subprocess
import sys

import pytest
import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from tests.support.manual import table_rows
from tests.support.paths import ROOT

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


def report(*words):
    return subprocess.run(
        [sys.executable, "-m", "benchmarks.speed.gpu", *words], cwd=ROOT, capture_output=True, text=True
    )


def test_the_report_compares_steps_with_trls(tmp_path):
    tokenizer = AutoTokenizer.from_pretrained(ROOT / "tests" / "model")
    tokenizer.chat_template = "{% for message in messages %}{{ message['content'] }}{% endfor %}"
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    done = report("--model", str(tmp_path), "--parts", "medium", "sampling")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("## ") and ("No GPU" in done.stdout) != torch.cuda.is_available()
    medium, sampling = (float(row[1].split()[0].strip(";")) for row in table_rows(done.stdout)[1:])
    assert min(medium, sampling) > 0


def test_a_model_that_is_not_there_is_refused(tmp_path):
    done = report("--model", str(tmp_path / "none"))
    assert done.returncode == 2 and "none" in done.stderr and "Traceback" not in done.stderr
