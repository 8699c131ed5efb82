"""An export generates as its run did, whatever the base model's generation_config.json has, or says how to."""

import json
import re
import shutil
from contextlib import chdir
from pathlib import Path

import pytest
import torch
import transformers

from launch.results.export import export
from launch.training.train import train
from tests.support.paths import MODEL
from tests.support.run_builder import write_config
from tests.support.without_ray import without_ray

pytestmark = pytest.mark.slow

SAMPLING = {"do_sample": True, "temperature": 0.7}
PENALTIES = {"repetition_penalty": 5.0, "num_beams": 3, "length_penalty": 2.0}
REWARD = {"prompt": "{text}", "chat": False, "max_length": 32, "max_new_tokens": 4, "samples": 2, "temperature": 1.0}
REWARD |= {"reward": "tests.support.reward_functions:variety"}
PROMPT = torch.tensor([[40, 41, 42]])


def trained(tmp_path, settings, **keys):
    base = shutil.copytree(MODEL, tmp_path / "base")
    file = base / "generation_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"_from_model_config": False} | SAMPLING | settings))
    with without_ray():
        train(str(write_config(tmp_path, base=str(base), trainable="lora", max_steps=1, replicas=1, **keys)), [])


def exported(tmp_path, adapter=False):
    """Return the folder of the model before training, and the text of its card without the code."""
    folder = tmp_path / f"export-{adapter}"
    export("tiny", str(folder), 0, adapter, str(tmp_path / "runs"))
    return folder, re.sub(r"(?s)```.*?```", "", (folder / "README.md").read_text())


def greedy(folder):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    return model.generate(PROMPT, do_sample=False, max_new_tokens=24)[0, PROMPT.shape[1] :].tolist()


@pytest.mark.every(2)
@pytest.mark.parametrize("keys", [{"method": "evolution"}, {"optimizer": "adamw"}], ids=["spsa", "policy gradient"])
def test_the_export_of_a_run_on_rewards_decodes_greedily(tmp_path, keys, capsys):
    plain = greedy(MODEL)
    # The decoder of a policy gradient uses none of transformers' settings.
    others = {"no_repeat_ngram_size": 1, "suppress_tokens": plain[:1]} if "optimizer" in keys else {}
    trained(tmp_path, PENALTIES | others, kind="reward", task=REWARD, **keys)
    folder, _ = exported(tmp_path)
    assert greedy(folder) == plain != greedy(tmp_path / "base")
    assert json.loads((folder / "generation_config.json").read_text()).items() >= SAMPLING.items()

    capsys.readouterr()
    folder, card = exported(tmp_path, adapter=True)
    for text in (card, " ".join(capsys.readouterr().out.split())):
        assert all(f"{name}=" in text for name in ("repetition_penalty", "num_beams", *others))
    names = {"__name__": "card"}
    with chdir(folder):
        exec(re.search(r"```python\n(.*?)```", Path("README.md").read_text(), re.S)[1], names)
    assert names["generate"](PROMPT.tolist(), 24) == [names["tokenizer"].decode(plain, skip_special_tokens=True)]


def test_a_run_that_does_not_generate_keeps_the_settings_and_its_card_names_them(tmp_path):
    trained(tmp_path, PENALTIES, optimizer="adamw")
    folder, card = exported(tmp_path)
    assert json.loads((folder / "generation_config.json").read_text()).items() >= PENALTIES.items()
    assert "repetition_penalty=1.0" in card
