"""AdamW on chats, then a reward on ZeRO-3 shards. The laptop, the head and the worker share no disk."""

import json
import shutil

import pytest
import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM

from tests.cluster.apart import machines_apart
from tests.support.chat_templates import ROLE_AND_COLON
from tests.support.families import logits
from zoray.run.folder import RunFolder

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1800)]

COMMON = {"replicas": 1, "threads_per_replica": 1, "lr_scheduler_type": "constant", "report_to": []}
REWARD = """
def says_yes(completions):
    return [str(completion).count("yes") for completion in completions]
"""


def test_a_reward_run_begins_from_a_chat_run_and_outlives_it(tmp_path, monkeypatch):
    with machines_apart(tmp_path) as apart:
        apart.start_head(jobs=True, **{"num-cpus": "0"})
        apart.add_worker("one")
        laptop = apart.laptop
        shutil.copytree(apart.model, laptop / "model")
        (laptop / "model/chat_template.jinja").write_text(ROLE_AND_COLON)
        questions = [[{"role": "user", "content": f"Is it {number}?"}] for number in range(8)]
        chats = [{"messages": [*question, {"role": "assistant", "content": "yes yes yes"}]} for question in questions]
        prompts = [{"prompt": question} for question in questions]
        for name, rows in {"chats": chats, "prompts": prompts[:6], "held": prompts[6:]}.items():
            (laptop / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        (laptop / "scores.py").write_text(REWARD)
        sft = {"model": "model", "task": {"train": "chats.jsonl"}, "max_steps": 20, "learning_rate": 0.02}
        task = {"train": "prompts.jsonl", "eval": "held.jsonl", "reward": "scores:says_yes", "max_new_tokens": 4}
        reward = {"from_run": "sft", "task": task, "trainable": {"calibrated": {"examples": 4}}, "max_steps": 1}
        reward |= {"memory": {"kind": "zero3", "shards": 2}, "directions": 4}
        for name, keys in {"sft": sft, "reward": reward}.items():
            (laptop / f"{name}.yaml").write_text(json.dumps(keys | COMMON | {"run_name": name}))
        apart.shell("zoray submit sft.yaml --follow")
        said = apart.shell("zoray submit reward.yaml --follow")
        assert not any("model" in line for line in said.splitlines() if line.startswith("uploading"))
        first = next(RunFolder(apart.runs / "reward").rows("evaluations"))
        assert first["step"] == 0 and -first["loss"] >= 1  # the base model never says it

        apart.shell("zoray delete sft --yes")
        apart.shell("zoray resume reward max_steps=2 memory={} --follow")
        apart.shell("zoray export reward --adapter --step 2 --to adapter")
        apart.shell("zoray export reward --step 2 --to merged")
    monkeypatch.chdir(laptop)
    adapted = AutoPeftModelForCausalLM.from_pretrained("adapter", dtype="float32")
    torch.testing.assert_close(
        logits(adapted), logits(AutoModelForCausalLM.from_pretrained("merged")), atol=1e-4, rtol=0
    )
    assert "step 20 of the run `sft`" in (laptop / "adapter/README.md").read_text()
