"""`zoray serve`: OpenAI's API with the newest weights of a run that goes on."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import torch

from actors.replica.yielding import is_serving
from launch.results.export import export
from launch.serving.serve import Served, VllmServedModel
from launch.stored.summary import stored_status
from launch.watching.status import commands_after
from tests.support.commands import ZORAY
from tests.support.paths import VLLM
from tests.support.run_builder import BuiltRun, build_run
from tests.support.serving import address_of
from tests.support.tiny_models import make_model
from zoray.errors import RunError
from zoray.ledger.log import Ledger

STEPS = 4
ASKED = {"prompt": "one byte per gradient", "max_tokens": 6, "temperature": 0}


class Growing:
    """A run that has got to its second step; `finish` commits the others."""

    def __init__(self, built: BuiltRun) -> None:
        self.built, self._place = built, built.folder.ledger
        with Ledger.open(self._place) as whole:
            self._header, self._commits = whole.header, list(whole.commits(0))
        shutil.rmtree(self._place)
        with Ledger.create(self._place, self._header) as ledger:
            for commit in self._commits[:2]:
                ledger.append(commit)

    def finish(self) -> None:
        with Ledger.open(self._place, writable=True) as ledger:
            for commit in self._commits[2:]:
                ledger.append(commit)


def ask(url: str, headers: Any = (), **body: Any) -> Any:
    with urlopen(Request(url, json.dumps(body).encode(), dict(headers)), timeout=60) as answer:
        content = answer.read()
        return content.decode() if "event-stream" in answer.headers["Content-Type"] else json.loads(content)


@pytest.mark.slow
@pytest.mark.parametrize("estimator", ["spsa", "backprop"])
def test_completions_come_from_the_newest_weights(tmp_path: Path, estimator: str) -> None:
    run = Growing(build_run(tmp_path, estimator=estimator, max_steps=STEPS, learning_rate=1.0))
    served = Served("tiny", run.built.output_dir)
    with address_of(served) as url:
        first = ask(f"{url}/completions", **ASKED)
        assert first["model"] == "tiny@2" and first["usage"]["completion_tokens"] == 6
        run.finish()
        served.follow()
        last = ask(f"{url}/completions", **ASKED)
        assert last["model"] == f"tiny@{STEPS}" and last["choices"][0]["text"] != first["choices"][0]["text"]
        assert all(map(torch.equal, served.model.parameters(), run.built.model.parameters()))


@pytest.mark.slow
def test_the_command_needs_its_key_and_follows_a_run(tmp_path: Path) -> None:
    run = Growing(build_run(tmp_path, max_steps=STEPS, learning_rate=1.0))
    moved = shutil.move(run.built.config.model, tmp_path / "moved")
    words = ["serve", "tiny", f"model={moved}", "--port", "0", "--output-dir", run.built.output_dir]
    with subprocess.Popen([*ZORAY, *words], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        key = next(match[1] for line in process.stdout if (match := re.search(r"key: (\w+)", line)))
        url = next(match[0] for line in process.stdout if (match := re.search(r"http\S+", line)))
        right = {"Authorization": f"Bearer {key}"}
        for headers, status in (({}, 401), ({"Authorization": "Bearer a"}, 401), (right | {"Host": "a.example"}, 403)):
            with pytest.raises(HTTPError) as raised:
                ask(f"{url}/completions", headers, **ASKED)
            assert raised.value.code == status
        run.finish()
        while ask(f"{url}/completions", right, **ASKED)["model"] != f"tiny@{STEPS}":
            time.sleep(0.1)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0


@pytest.mark.slow
def test_bad_requests_are_refused_with_a_reason(tmp_path: Path) -> None:
    run = build_run(tmp_path, max_steps=1)
    with address_of(Served("tiny", run.output_dir)) as url:
        for path, body, status in (("completions", {}, 400), ("completions", [1], 400), ("nothing", {}, 404)):
            with pytest.raises(HTTPError) as raised:
                urlopen(Request(f"{url}/{path}", json.dumps(body).encode()), timeout=60)
            assert raised.value.code == status and json.load(raised.value)["error"]["message"]


@pytest.mark.slow
def test_replicas_can_see_that_a_request_is_being_answered(tmp_path: Path) -> None:
    served = Served("tiny", build_run(tmp_path, max_steps=1, trainable="subspace").output_dir)
    seen = [is_serving(served.genesis)]
    served.model.register_forward_hook(lambda *_: seen.append(is_serving(served.genesis)))
    with address_of(served) as url:
        ask(f"{url}/completions", **ASKED)
    assert seen[:2] == [False, True]


@pytest.mark.slow
def test_a_classifier_is_not_served(tmp_path: Path) -> None:
    run = build_run(tmp_path, "bert", "classification", max_steps=1)
    with pytest.raises(RunError, match="classifier"):
        Served("tiny", run.output_dir)


@pytest.mark.slow
@pytest.mark.skipif(not VLLM.exists(), reason="there is no vLLM here: `make vllm` installs it")
def test_vllm_trains_and_serves_an_adapter_that_others_can_read(tmp_path: Path) -> None:
    import peft
    import transformers

    sizes = {"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
    task = {
        "prompt": "{text}",
        "reward": "tests.support.reward_functions:variety",
        "max_new_tokens": 4,
        "max_length": 32,
    }
    keys = {"epsilon": 0.2, "learning_rate": 0.5, "trainable": {"lora": {"r": 1, "target_modules": "all-linear"}}}
    base = str(make_model("llama", tmp_path, **sizes))
    run = Growing(
        build_run(tmp_path, kind="reward", max_steps=STEPS, base=base, task={**task, "engine": "vllm"}, **keys)
    )
    tokenizer, texts = transformers.AutoTokenizer.from_pretrained(base), []
    served = VllmServedModel("tiny", run.built.output_dir)
    with address_of(served) as url:
        for step in (2, STEPS):
            reply = ask(f"{url}/completions", **ASKED)
            assert reply["model"] == f"tiny@{step}"
            export("tiny", str(tmp_path / str(step)), None, True, run.built.output_dir)
            model = peft.PeftModel.from_pretrained(
                transformers.AutoModelForCausalLM.from_pretrained(base), tmp_path / str(step)
            )
            batch = tokenizer(ASKED["prompt"], return_tensors="pt")
            generated = model.generate(**batch, max_new_tokens=ASKED["max_tokens"], do_sample=False)
            texts.append(tokenizer.decode(generated[0], skip_special_tokens=True).removeprefix(ASKED["prompt"]))
            assert reply["choices"][0]["text"] == texts[-1]
            if step == 2:
                run.finish()
                served.follow()
        assert texts[0] != texts[1]
        assert ask(f"{url}/completions", stream=True, **ASKED).count("data: ") > 2
    folder = run.built.folder
    assert commands_after(folder, stored_status(folder))[-1].endswith("--to DIR --adapter")
    with pytest.raises(RunError, match=r"(?s)vLLM.*--adapter"):
        export("tiny", str(tmp_path / "merged"), None, False, run.built.output_dir)


@pytest.mark.slow
def test_once_a_run_has_stopped_the_step_is_that_of_an_export(tmp_path: Path) -> None:
    built = build_run(tmp_path, max_steps=STEPS, learning_rate=1e-3)
    run = Growing(built)
    served = Served("tiny", built.output_dir)
    with address_of(served) as url:
        second = [parameter.clone() for parameter in served.model.parameters()]
        run.finish()
        served.follow()
        assert ask(f"{url}/completions", **ASKED)["model"] == f"tiny@{STEPS}"
        last = built.folder.last("evaluations")
        built.folder.append("evaluations", last | {"step": 2, "loss": 0.1, "loss_sum": 0.1 * last["count"]})
        built.folder.append("evaluations", last)
        built.folder.write_state({"state": "done", "step": STEPS})
        served.follow()
        assert ask(f"{url}/completions", **ASKED)["model"] == "tiny@2"
        assert all(map(torch.equal, served.model.parameters(), second))
