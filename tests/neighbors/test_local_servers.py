"""Ollama and llama-server: they serve an export as docs/results.md says, and they judge."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
import requests
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, pipeline, set_seed

from tests.neighbors.servers import MARKS, apart, of_conda_forge, serve
from tests.support.commands import shell
from tests.support.manual import DOCS, guide_commands, tutorial_files
from tests.support.paths import MODEL
from zoray.rewards import llm_judge
from zoray.run.folder import RunFolder

pytestmark = MARKS

GUIDE = DOCS / "results.md"
REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
VERSIONS = {"ollama": "0.24.0", "llama.cpp": "9222"}
TEMPLATE = "{% for turn in messages %}{{ turn.role }}: {{ turn.content }}\n{% endfor %}assistant:"
OLLAMA = "http://127.0.0.1:11434"
LLAMA_SERVER = "http://127.0.0.1:8080"


@pytest.fixture
def servers(tmp_path, monkeypatch):
    """Put the servers on the PATH."""
    # In one environment, Ollama would load the other's version of ggml, and crash.
    programs = [of_conda_forge(name, f"{name}={version}=cpu*") for name, version in VERSIONS.items()]
    monkeypatch.setenv("PATH", ":".join(map(str, [os.environ["PATH"], *programs])))
    settings = {"OLLAMA_NO_CLOUD": "1", "OLLAMA_MODELS": str(tmp_path / "ollama"), "OLLAMA_CONTEXT_LENGTH": "1024"}
    for name, value in (settings | {"LLAMA_OFFLINE": "1", "LLAMA_ARG_THREADS": "1"}).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def downloaded():
    code = "import sys, huggingface_hub as hub; hub.snapshot_download(sys.argv[1], allow_patterns=sys.argv[2:])"
    command = [sys.executable, "-c", code, REAL_MODEL, "*config.json", "token*", "special*", "model.safetensors"]
    subprocess.run(command, env=os.environ | {"HF_HUB_OFFLINE": "0"}, check=True)


def save_random_llama(folder):
    """Ollama does not convert the family of the tests' model, and reads a template only in tokenizer_config.json."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, chat_template=TEMPLATE)
    tokenizer.save_pretrained(folder, save_jinja_files=False)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1}
    ends = dict.fromkeys(("bos_token_id", "eos_token_id"), tokenizer.eos_token_id)
    set_seed(0)
    LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes, **ends)).save_pretrained(folder)


def answer(url, messages):
    body = {"model": "my-model", "messages": messages, "temperature": 0, "max_tokens": 20}
    return requests.post(f"{url}/v1/chat/completions", json=body, timeout=300).json()["choices"][0]["message"][
        "content"
    ]


@apart
def test_both_servers_answer_as_transformers_does(servers, downloaded, tmp_path):
    serve("ollama serve", OLLAMA, tmp_path)
    (tmp_path / "Modelfile").write_text(tutorial_files(GUIDE)["Modelfile"] + "PARAMETER num_thread 1\n")
    for command, _ in guide_commands(GUIDE):
        if command.startswith("llama-server"):
            serve(command, f"{LLAMA_SERVER}/health", tmp_path)
        elif command.startswith(
            ("zoray init", "zoray train run.yaml run_name=first", "zoray export first --to", "ollama")
        ):
            shell(command, tmp_path)
    chats = [json.loads(line)["messages"][:-1] for line in (tmp_path / "eval.jsonl").read_text().splitlines()]
    generate = pipeline("text-generation", str(tmp_path / "my-model"), max_new_tokens=20, do_sample=False)
    expected = [generate(chat)[0]["generated_text"][-1]["content"] for chat in chats]
    assert len(expected) == 24 and len(set(expected)) > 1
    for url in (OLLAMA, LLAMA_SERVER):
        assert [answer(url, chat) for chat in chats] == expected


@apart
def test_a_cut_question_gets_no_verdict_and_llama_server_judges_a_run(servers, tmp_path, monkeypatch):
    serve("ollama serve", OLLAMA, tmp_path)
    save_random_llama(tmp_path / "base")
    (tmp_path / "Modelfile").write_text("FROM ./base\nPARAMETER num_thread 1\n")
    shell("ollama create judge", tmp_path)
    monkeypatch.setenv("ZORAY_JUDGE_URL", f"{OLLAMA}/v1")
    assert asyncio.run(llm_judge("What is 2 + 2?", "5" + " the" * 400, "4")) in ("first", "second", "tie")
    with pytest.raises(ValueError, match="OLLAMA_CONTEXT_LENGTH"):
        asyncio.run(llm_judge("What is 2 + 2?", "5" + " the" * 1000, "4"))

    # Its four slots share a context that holds fewer questions.
    weights = "$(ollama show --modelfile judge | sed -n 's/^FROM //p')"
    serve(f'llama-server --port 8080 -c 512 -m "{weights}"', f"{LLAMA_SERVER}/health", tmp_path)
    monkeypatch.setenv("ZORAY_JUDGE_URL", f"{LLAMA_SERVER}/v1")
    rows = [{"prompt": f"Where is the {word}? " * 12} for word in ("name", "size", "type", "path")]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"prompts": "rows.jsonl", "judge": "zoray.rewards:llm_judge", "samples": 2, "max_new_tokens": 8}
    keys = {
        "model": str(MODEL),
        "task": task | {"reward_timeout": 600},
        "optimizer": "adamw",
        "batch_size": 4,
        "replicas": 1,
    }
    (tmp_path / "run.yaml").write_text(json.dumps(keys | {"per_pass_batch_size": 4}))
    # The random judge always prefers one position. So each comparison ties, and the run ends without a signal.
    printed = shell("! zoray train run.yaml run_name=a max_steps=3 2>&1", tmp_path)
    assert "all got the same reward" in printed and "the server replies" not in printed
    assert len(list(RunFolder(tmp_path / "runs" / "a").rows("steps"))) == 3
