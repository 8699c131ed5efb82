"""Any valid run file trains, stops, compacts, resumes and verifies, and its exports have the loss that it reported."""

from contextlib import chdir
from itertools import count

import pytest
import torch
import transformers

from launch.results.compact import compact
from launch.results.export import export
from launch.results.verify import verify
from launch.training.train import resume, train
from tests.support.four_bits import BITSANDBYTES
from tests.support.random_runs import NEW_TOKENS, Draw, draw, write_run
from tests.support.without_ray import end_shards, without_ray
from zoray.run.folder import RunFolder
from zoray.step.loading.task import load_task

KINDS = {
    "spsa on shards": lambda run: run.store == "zero3" and run.keys.get("trainable") == "calibrated",
    "quantized checkpoint on shards": lambda run: run.store == "zero3" and run.stored and "optimizer" in run.keys,
    "bucket": lambda run: run.in_bucket and "compact" in run.keys,
    "growth": lambda run: run.keys.get("grow") == "noise" and "delay" in run.keys,
    "adapter": lambda run: run.from_adapter and run.store == "streamed",
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    yield tmp_path_factory.mktemp("models")
    end_shards()


@pytest.mark.release
@pytest.mark.parametrize("kind", KINDS)
def test_the_first_draw_of_a_kind(kind, models, tmp_path, s3):
    check(next(filter(KINDS[kind], map(draw, count()))), models, tmp_path, s3)


@pytest.mark.release
@pytest.mark.parametrize("memory", [{"kind": "zero3", "shards": 2}, {"kind": "streamed"}], ids=["zero3", "streamed"])
def test_muon_measures_quantized_layers_in_any_store(memory, models, tmp_path, s3):
    task = {"kind": "causal_lm", "max_length": 16, "train": "train.jsonl", "eval": "eval.jsonl"}
    keys = {"optimizer": "muon", "trainable": "lora", "batch_size": 2, "max_steps": 5, "replicas": 1}
    keys["per_pass_batch_size"] = 1  # the default depends on the shards, and the result on the passes
    run = Draw("Llama 3", "gptq", from_adapter=False, in_bucket=False, keys=keys | {"task": task, "memory": memory})
    check(run, models, tmp_path, s3)


@pytest.mark.release
def test_a_new_head_takes_several_labels_in_16_bits_on_a_quantized_checkpoint(models, tmp_path, s3):
    task = {"label_column": "tags", "multi_label": True, "train": "train.jsonl", "eval": "eval.jsonl"}
    keys = {"optimizer": "adamw", "dtype": "bfloat16", "batch_size": 2, "max_steps": 5, "replicas": 1}
    keys["task"] = {"kind": "classification", **task}
    check(Draw("Qwen3", "nf4", from_adapter=False, in_bucket=False, keys=keys), models, tmp_path, s3)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(200))
def test_a_draw(seed, models, tmp_path, s3):
    check(draw(seed), models, tmp_path, s3)


def check(run, models, folder, s3):
    print(run)  # pytest shows it after a failure
    file = write_run(run, models, folder)
    runs = s3.uri("runs") if run.in_bucket else str(folder / "runs")
    with without_ray(stop_after=2):
        train(file, ["run_name=drawn", f"output_dir={runs}"])
    compact("drawn", None, True, runs)  # it verifies the commits that it drops
    with without_ray():
        resume("drawn", [] if run.store == "zero3" else ["replicas=2"], runs)
    verify("drawn", runs)
    drawn = RunFolder.find("drawn", runs)

    if run.keys.get("grow") != "replicas":  # which makes the result depend on the machines
        resident = [] if run.store == "resident" else ["memory={}"]
        with without_ray():
            train(file, ["run_name=undisturbed", f"output_dir={folder}", "compact=false", *resident])
        assert result_of(drawn) == result_of(RunFolder.find("undisturbed", str(folder)))

    config = drawn.config()
    # Step 0 is a candidate only if it is a continued adapter or a fitted probe.
    rows = drawn.rows("evaluations")
    losses = [row["loss"] for row in rows if row["step"] or run.from_adapter or row.get("probe_rows")]
    reported = min(losses) if config.load_best_model_at_end else losses[-1]
    is_rounded = config.dtype != "float32" or config.quantization or run.stored in BITSANDBYTES
    expected = pytest.approx(reported, abs=0.03 if is_rounded else 1e-4)

    def exported(name, step=None, adapter=False):
        export("drawn", str(folder / name), step, adapter, runs)
        return folder / name

    merged = load_merged(exported("merged"))
    reference = load_merged(exported("reference", step=0)) if config.loss == "dpo" else None
    task = load_task(config, transformers.AutoTokenizer.from_pretrained(folder / "merged"))
    assert plain_loss(merged, reference, task) == expected
    has_rounded_experts = config.quantization and run.family in ("Qwen3-MoE", "gpt-oss")  # transformers leaves them
    is_same_base = not (config.layers or has_rounded_experts) and run.stored in (None, *BITSANDBYTES)
    if config.trainable_rule.lora_rank and is_same_base:
        assert plain_loss(load_as_its_card_says(exported("adapter", adapter=True)), reference, task) == expected


def load_as_its_card_says(folder):
    code = (folder / "README.md").read_text().partition("```python")[2].partition("```")[0]
    names = {}
    with chdir(folder):
        exec(code, names)
    return names["model"]


def result_of(folder):
    with folder.store.open_ledger() as ledger:
        return ledger.head, folder.last("digests")["digest"]


def load_merged(folder):
    (name,) = transformers.AutoConfig.from_pretrained(folder).architectures
    return getattr(transformers, name).from_pretrained(folder)


@torch.no_grad()
def plain_loss(model, reference, task):
    """Return the eval loss as transformers computes it, row by row. With a reference it is DPO's."""
    losses = []
    for batch in map(task.eval_batch, range(task.eval_batches)):
        for row, length in enumerate(batch["attention_mask"].sum(1)):
            ids = batch["input_ids"][None, row, :length]
            labels = batch["labels"][None, row] if task.num_labels else batch["labels"][None, row, :length]
            if "draws" in batch:
                completion = model.generate(input_ids=ids, max_new_tokens=NEW_TOKENS, do_sample=False)[0, length:]
                losses.append(-len(task.tokenizer.decode(completion, skip_special_tokens=True).strip()) / 10)
            elif "words" in batch:
                position = labels.argmax() if "_masked" in batch else labels.argmax() - 1
                logits = model(input_ids=ids).logits[0, position, batch["words"][row]]
                losses.append(-logits.float().log_softmax(0)[batch["right"][row]])
            elif reference:
                gain = reference(input_ids=ids, labels=labels).loss - model(input_ids=ids, labels=labels).loss
                losses.append(gain * (labels >= 0).sum())
            elif "correct" not in batch or batch["correct"][row]:
                losses.append(model(input_ids=ids, labels=labels).loss)
    losses = torch.tensor(losses, dtype=torch.float64)
    if reference:
        losses = -torch.nn.functional.logsigmoid(0.1 * (losses[::2] - losses[1::2]))
    return float(losses.mean())
