"""A run's folder and its base model are enough to export it, also if one of its files is lost."""

import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from launch.results.compact import compact
from launch.results.copy import copy
from launch.results.evaluate import evaluation
from launch.results.export import export
from launch.results.verify import verify
from tests.support import run_builder
from tests.support.adapters import save_adapter, with_adapter
from tests.support.families import exported, logits
from tests.support.tiny_models import make_model
from zoray.errors import LedgerError, ModelError, ZorayError
from zoray.run.folder import RunFolder
from zoray.run.identity import identify
from zoray.run.kept_inputs import keep_inputs
from zoray.run_file.load import load
from zoray.schema.trainables import TRAINABLES
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model

pytestmark = pytest.mark.slow

ADAMW = {"optimizer": "adamw", "learning_rate": 0.01}
WORDS = {"prompt": "{text} It was", "label_words": {"bad": "bad", "good": "good"}, "max_length": 128}
KEYS = {
    "full": {"trainable": "full"},
    "lora": {"trainable": "lora"},
    "calibrated": {"trainable": "calibrated"},
    "head": {"trainable": "head", "kind": "classification", "task": WORDS | {"examples": 4}},
    "subspace": {"trainable": "subspace"},
    "scales": {"trainable": "scales", "quantization": {"bits": 4}},
    "continued": ADAMW,
}


@pytest.fixture
def base(tmp_path):
    return str(make_model("llama", tmp_path, hidden_size=64, intermediate_size=64, max_position_embeddings=128))


@pytest.fixture
def adapter(base, tmp_path):
    folder = save_adapter(base, tmp_path / "work" / "sft")
    AutoTokenizer.from_pretrained(base, chat_template="{{ messages }}").save_pretrained(folder)
    return folder


def build(tmp_path, model, **keys):
    run = run_builder.build_run(tmp_path / "work", base=model, **{"max_steps": 2, **keys})
    keep_inputs(run.folder, run.config)
    return run


def files_of(run, tmp_path, adapter=False, overrides=()):
    """Return the content of an export's files."""
    shutil.rmtree(tmp_path / "out", ignore_errors=True)
    export(run, str(tmp_path / "out"), None, adapter, "runs", overrides)
    return {file.name: file.read_bytes() for file in (tmp_path / "out").iterdir()}


def edit(path, change):
    settings = json.loads(path.read_text())
    change(settings)
    path.write_text(json.dumps(settings))


@pytest.mark.every(3)
@pytest.mark.parametrize("name", [*TRAINABLES, "continued"])
def test_a_copy_and_the_base_are_enough(name, base, adapter, tmp_path):
    run = build(tmp_path, adapter if name == "continued" else base, **KEYS[name])
    expected = files_of(run.folder.address, tmp_path)
    assert name != "head" or expected["prompt.txt"].count(b"It was") > 1
    compact(run.folder.address, None, True, "runs")
    copy(run.folder.address, str(tmp_path / "copy"), "runs")
    shutil.rmtree(tmp_path / "work")
    assert files_of(str(tmp_path / "copy"), tmp_path) == expected


@pytest.mark.release
def test_the_inputs_travel_through_a_bucket(base, adapter, s3, tmp_path):
    run = build(tmp_path, adapter)
    expected = files_of(run.folder.address, tmp_path, True)
    shutil.rmtree(adapter)
    places = [f"s3://{s3.bucket}/runs/copy", str(tmp_path / "back")]
    copy(run.folder.address, places[0], "runs")
    copy(*places, "runs")
    shutil.rmtree(tmp_path / "work")
    for place in places:
        assert RunFolder(place).config().from_adapter.startswith(place)
        assert files_of(place, tmp_path, True, [f"model={base}"]) == expected


@pytest.mark.every(2)
@pytest.mark.parametrize("owner", ["base", "adapter"])
def test_a_changed_tokenizer_changes_no_result(owner, request, tmp_path, caplog):
    model = request.getfixturevalue(owner)
    run = build(tmp_path, model)
    address = run.folder.address
    expected = (files_of(address, tmp_path), evaluation(address, None, "runs", ()))

    def reverse(tokenizer):
        vocabulary = tokenizer["model"]["vocab"]
        vocabulary.update(zip(list(vocabulary), list(vocabulary.values())[::-1], strict=True))

    edit(Path(model, "tokenizer.json"), reverse)
    Path(model, "chat_template.jinja").write_text("{{ 'another' }}")
    assert (files_of(address, tmp_path), evaluation(address, None, "runs", ())) == expected
    assert "own copy" in caplog.text
    for file in run.folder.path.glob("inputs/*/tokenizer.json"):
        file.write_text("{}")
    with pytest.raises(ModelError, match="tokenizer"):
        files_of(address, tmp_path)


@pytest.mark.every(2)
@pytest.mark.parametrize("release", ["0.6.0", "today"])
def test_an_adapter_is_known_by_its_content(release, adapter, tmp_path, monkeypatch):
    def by_files(*arguments):
        identity = identify(*arguments)
        return replace(identity, adapter=identity.adapter.split()[1])

    if release == "0.6.0":
        monkeypatch.setattr(run_builder, "identify", by_files)
    address = run_builder.build_run(tmp_path / "work", base=adapter, max_steps=1, snapshots=(1,)).folder.address
    expected = files_of(address, tmp_path, True)
    settings = Path(adapter, "adapter_config.json")
    edit(settings, lambda keys: keys.update(target_modules=keys["target_modules"][::-1], base_model_name_or_path="a/b"))
    weights = load_file(Path(adapter, "adapter_model.safetensors"))
    torch.save(weights, Path(adapter, "adapter_model.bin"))
    Path(adapter, "adapter_model.safetensors").unlink()
    assert files_of(address, tmp_path, True) == expected
    copy(address, str(tmp_path / "copy"), "runs")
    for alpha, factor in ((6, 1), (5, 2)):
        edit(settings, lambda keys, alpha=alpha: keys.update(lora_alpha=alpha))
        torch.save({name: factor * tensor for name, tensor in weights.items()}, Path(adapter, "adapter_model.bin"))
        with pytest.raises(LedgerError, match="from_adapter"):
            files_of(address, tmp_path, True)
    assert files_of(str(tmp_path / "copy"), tmp_path, True) == expected
    targets = json.loads(expected["adapter_config.json"])["target_modules"]
    assert len(targets) >= 7 and targets == sorted(targets)


@pytest.mark.release
def test_exports_of_two_processes_are_the_same_bytes(base, adapter, tmp_path):
    jobs = []
    for name, keys in KEYS.items():
        run = run_builder.build_run(tmp_path / name, base=adapter if keys is ADAMW else base, max_steps=1, **keys)
        forms = [False] if name in ("full", "head", "scales") else [False, True]
        jobs += [(run.folder.address, f"{name}-{form}", None, form, "runs") for form in forms]
    code = f"from launch.results.export import export\nfor job in {jobs!r}: export(*job)"
    results = []
    for seed in "12":
        folder = tmp_path / seed
        folder.mkdir()
        subprocess.run([sys.executable, "-c", code], cwd=folder, env=os.environ | {"PYTHONHASHSEED": seed}, check=True)
        results.append({file.relative_to(folder): file.read_bytes() for file in folder.glob("*/*")})
    assert results[0] and results[0] == results[1]


def compacted(tmp_path, model, takes_best):
    """Return a run of 8 steps whose best is 2 and whose floor is 6. Each of the three has a snapshot."""
    keys = {"max_steps": 8, "eval_steps": 2, "load_best_model_at_end": takes_best, "digest": False, **ADAMW}
    run = build(tmp_path, model, snapshots=(2, 6, 8), **keys)
    run.folder.forget("evaluations", -1)
    for step in (2, 6, 8):
        run.folder.append("evaluations", {"step": step, "loss_sum": step, "count": 1, "part_losses": [step]})
        run.folder.append("digests", {"step": step, "digest": f"{run.digests[step]:016x}"})
    compact(run.folder.address, 6, True, "runs")
    return run.folder


def flipped(content, offset):
    return content[:offset] + bytes([content[offset] ^ 0x80]) + content[offset + 1 :]


HARMS = {
    "deleted": lambda content: None,
    "early bit": lambda content: flipped(content, min(40, len(content) - 1)),
    "late bit": lambda content: flipped(content, len(content) - 2),
    "halved": lambda content: content[: len(content) // 2],
    "renamed columns": lambda content: content.replace(b'"count"', b'"bount"', 1).replace(b'"digest"', b'"eigest"'),
}


@pytest.mark.release
@pytest.mark.parametrize(
    ("harm", "takes_best", "in_bucket"),
    [
        ("deleted", True, False),
        *(pytest.param(harm, True, False, marks=pytest.mark.release) for harm in list(HARMS)[1:]),
        *(pytest.param(harm, False, False, marks=pytest.mark.release) for harm in ("deleted", "halved")),
        *(pytest.param(harm, True, True, marks=pytest.mark.release) for harm in list(HARMS)[:2]),
    ],
)
def test_the_same_step_exports_without_any_one_file(harm, takes_best, in_bucket, adapter, tmp_path, request, capsys):
    folder = compacted(tmp_path, adapter, takes_best)
    names = [str(file.relative_to(folder.path)) for file in folder.path.rglob("*") if file.is_file()]
    write = folder.store.write
    if in_bucket:
        place = f"s3://{request.getfixturevalue('s3').bucket}/runs/copy"
        copy(folder.address, place, "runs")
        folder = RunFolder(place)
        names = list(folder.store.objects.sizes())
        write = folder.store.objects.put
    expected = files_of(folder.address, tmp_path, True)
    assert f"adapter of step {2 if takes_best else 8}" in capsys.readouterr().out
    failures = {}
    for name in names:
        content = folder.store.read(name)
        if not content or (harmed := HARMS[harm](content)) == content:
            continue
        folder.store.remove(name, folder.store.proof())
        if harmed is not None:
            write(name, harmed)
        try:
            assert files_of(folder.address, tmp_path, True) == expected, name
        except ZorayError as error:
            failures[name] = error
        said = capsys.readouterr().err
        if name in ("config.yaml", "ledger/commits.bin") or (takes_best and "evaluations" in name):
            assert "warning" in said, name
        write(name, content)
    if in_bucket and harm != "deleted":  # it says who has the run, so only the user may fall back to the one before
        newest = max(name for name in names if name.startswith("manifest/"))
        error = failures.pop(newest)
        assert error.where.endswith(newest) and "delete that object" in error.advice.lower()
    assert not failures


@pytest.mark.release
def test_a_writer_restores_the_start_of_the_ledger_and_lost_weights_are_refused(base, tmp_path):
    folder = compacted(tmp_path, base, takes_best=True)
    path = folder.ledger / "commits.bin"
    content = path.read_bytes()
    for offset in (0, 9, 40, content.index(b"mathematics")):
        path.write_bytes(flipped(content, offset))
        with folder.store.open_ledger(writable=True) as ledger:
            assert ledger.warnings and ledger.next_step == 8
        assert path.read_bytes() == content
    for file in folder.path.glob("**/step-2*/part-*"):
        file.unlink()
    with pytest.raises(LedgerError, match="step 2"):
        files_of(folder.address, tmp_path)


@pytest.mark.every(2)
@pytest.mark.parametrize("fault", ["cache", "pointer"])
def test_an_adapter_needs_no_readable_base_weights(fault, base, tmp_path, monkeypatch, capsys):
    run = build(tmp_path, base, trainable="lora")
    if fault == "cache":
        monkeypatch.setenv("ZORAY_CACHE", f"{base}/config.json/cache")
    else:
        Path(base, "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n")
        with pytest.raises(ModelError):
            verify(run.name, run.output_dir, check_base=True)
    verify(run.name, run.output_dir)
    exported(run, adapter=True)
    assert capsys.readouterr().err.count("not checked") == 2


@pytest.mark.every(2)
@pytest.mark.parametrize("traits", [(Trait.LIBRARY_READING,), ()], ids=["stored", "new"])
def test_a_merged_folder_may_still_have_its_adapter(traits, base, adapter, tmp_path, caplog, monkeypatch):
    merged = with_adapter(base, adapter).merge_and_unload()
    merged.save_pretrained(adapter)
    run = build(tmp_path, adapter, trainable={"lora": {"target_modules": ["v_proj"]}}, traits=traits)
    trained = logits(run.model)
    torch.testing.assert_close(logits(AutoModelForCausalLM.from_pretrained(exported(run))), trained)
    if not traits:
        assert f"from_adapter={adapter}" in caplog.text
        torch.testing.assert_close(logits(load_model(run.config)), logits(merged))
        monkeypatch.chdir(exported(run, adapter=True))
        names = {}
        exec(re.search(r"```python\n(.*?)```", Path("README.md").read_text(), re.S)[1], names)
        torch.testing.assert_close(logits(names["model"]), trained)


def test_an_adapter_beside_its_base_is_continued_in_place(base, adapter, tmp_path):
    shutil.copytree(base, adapter, dirs_exist_ok=True)
    config = load(run_builder.write_config(tmp_path, base=adapter, from_adapter=adapter))
    torch.testing.assert_close(logits(load_model(config)), logits(with_adapter(base, adapter)))
