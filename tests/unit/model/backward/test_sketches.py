"""A backward pass gives A^T (dL/dW) B for every trained parameter, and holds no gradient."""

import math
from types import SimpleNamespace

import pytest
import torch
import transformers
from torch.utils._python_dispatch import TorchDispatchMode

from tests.support.tiny_models import make_model
from zoray import Replica
from zoray.errors import ConfigError, ModelError
from zoray.model.backward.selection import freeze_all_but_matrices
from zoray.model.backward.taps import Products
from zoray.shards.streamed import Streamed
from zoray.spsa.directions import make_layout
from zoray.step.codecs.sketch_shapes import plan_sketches, share_slopes
from zoray.step.codecs.sketches import rounded_sketches
from zoray.step.optimizers.muon import Muon
from zoray.step.recipe import plain_recipe
from zoray.step.step import Worker

SMALL = {"vocab_size": 128, "hidden_size": 32, "num_hidden_layers": 2}
ATTENTION = {**SMALL, "intermediate_size": 48, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}


def model_of(kind, folder):
    torch.manual_seed(0)
    if kind == "softcapped logits":
        return transformers.Gemma2ForCausalLM(transformers.Gemma2Config(**ATTENTION))
    if kind == "weights used by another module":
        return transformers.MambaForCausalLM(transformers.MambaConfig(**SMALL, state_size=4))
    if kind == "one block several times":
        sizes = {**SMALL, "intermediate_size": 48, "num_attention_heads": 4, "embedding_size": 16}
        return transformers.AlbertForSequenceClassification(transformers.AlbertConfig(**sizes))
    if kind == "bert":
        path = make_model(kind, folder, head="classification")
        return transformers.AutoModelForSequenceClassification.from_pretrained(path)
    if kind in ("adapters of rank 1", "adapters on experts"):
        import peft

        settings = peft.LoraConfig(r=1, target_modules="all-linear", init_lora_weights=False)
        return peft.get_peft_model(model_of("mixtral" if "experts" in kind else "llama", folder), settings)
    if kind == "vocabulary in slices":
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(**{**ATTENTION, "vocab_size": 40_000}))
    auto = transformers.AutoModelForSeq2SeqLM if kind == "t5" else transformers.AutoModelForCausalLM
    return auto.from_pretrained(make_model(kind, folder))


def batch_for(model, length=7):
    ids = torch.randint(6, model.config.vocab_size, (3, length), generator=torch.Generator().manual_seed(1))
    mask = torch.ones_like(ids)
    mask[0, -2:] = 0
    classifies = "Classification" in type(model).__name__
    labels = torch.tensor([0, 1, 1]) if classifies else ids.where(mask == 1, -100)
    return {"input_ids": ids, "attention_mask": mask, "labels": labels}


def dense_bases(replica, step, spec, ranks):
    sides = zip(replica.directions.bases(step, spec, ranks), (spec.rows, spec.cols), strict=True)
    return [torch.eye(length) if signs is None else torch.from_numpy(signs).float() for signs, length in sides]


def rounded_pass(runner, batch, ranks, checkpointing=True):
    losses, taps = runner.backward(0, batch, ranks, checkpointing)
    return losses.mean(), rounded_sketches(taps.sketches, ranks, int(losses.counts.sum()))


KINDS = [
    "gpt2",
    "opt",
    "llama",
    "gemma",
    "mixtral",
    "t5",
    "bert",
    "softcapped logits",
    "weights used by another module",
    "one block several times",
    "adapters of rank 1",
    "adapters on experts",
    "vocabulary in slices",
]


@pytest.mark.parametrize("kind", KINDS)
def test_sketches_are_projections_of_the_gradient(kind, tmp_path):
    replica = Replica(model_of(kind, tmp_path), 5)
    batch, (ranks, _) = batch_for(replica.model), plan_sketches(replica, 256 + 48 * len(replica.layout.specs))
    losses, taps = replica.backward_runner(batch).backward(3, batch, ranks)
    assert all(parameter.grad is None for parameter in replica.model.parameters())
    own = replica.model(**batch).loss
    assert losses.mean() == pytest.approx(own.item(), abs=1e-5)
    (own * losses.counts.sum()).backward()
    for (parameter, tap), pair in zip(taps.items(), ranks, strict=True):
        left, right = dense_bases(replica, 3, tap.spec, pair)
        expected = left @ parameter.grad.view(tap.spec.rows, tap.spec.cols) @ right.t()
        torch.testing.assert_close(tap.sketch, expected, rtol=0, atol=1e-4 * float(expected.abs().max()) + 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gpt2", "one block several times", "adapters of rank 1", "vocabulary in slices"])
def test_products_in_batches_as_on_a_gpu_give_the_same_sketches(kind, tmp_path, monkeypatch):
    replica = Replica(model_of(kind, tmp_path), 5)
    batch, (ranks, _) = batch_for(replica.model), plan_sketches(replica, 256 + 48 * len(replica.layout.specs))
    expected = replica.backward_runner(batch).backward(3, batch, ranks)[1].sketches
    monkeypatch.setattr("zoray.model.backward.taps.Products", lambda batched: Products(batched=True))
    actual = replica.backward_runner(batch).backward(3, batch, ranks)[1].sketches
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5 * float(expected.abs().max()))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_checkpointing_and_streaming_change_no_bit(dtype, tmp_path):
    models = [model_of("llama", tmp_path).to(dtype) for _ in range(2)]
    for model in models if dtype != torch.float32 else ():
        freeze_all_but_matrices(model, ())
    resident, streamed = Replica(models[0]), Replica(models[1], memory=Streamed)
    batch, (ranks, _) = batch_for(resident.model), plan_sketches(resident, 4000)
    expected = rounded_pass(resident.backward_runner(batch), batch, ranks)
    assert expected[1].targets == 16 and any(expected[1].slopes)
    assert rounded_pass(resident.backward_runner(batch), batch, ranks, checkpointing=False) == expected
    for _ in range(2):  # the second pass prefetches
        assert rounded_pass(streamed.backward_runner(batch), batch, ranks) == expected
    assert streamed.model.model.layers[0].mlp.up_proj.weight.isnan().all()


class NewTensors(TorchDispatchMode):
    """Collects the shapes of the tensors that operations allocate."""

    def __init__(self):
        super().__init__()
        self.shapes = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and not func.is_view:
            self.shapes.add(tuple(result.shape))
        return result


def test_neither_a_weight_gradient_nor_all_logits_are_formed(tmp_path):
    model = model_of("vocabulary in slices", tmp_path)
    freeze_all_but_matrices(model, ())
    replica, batch = Replica(model), batch_for(model, 6)
    ranks, runner = plan_sketches(replica, 1000)[0], replica.backward_runner(batch)
    with NewTensors() as made:
        rounded_pass(runner, batch, ranks)
    weights = {tuple(parameter.shape) for parameter in model.parameters() if parameter.dim() == 2}
    assert (18, 48) in made.shapes
    assert not made.shapes & (weights | {shape[::-1] for shape in weights})
    assert not any(40_000 in shape for shape in made.shapes)


def test_only_the_input_of_each_block_is_kept(tmp_path):
    def kept(checkpointing):
        """Numbers that autograd saves outside of checkpoints."""
        sizes = []
        with torch.autograd.graph.saved_tensors_hooks(lambda x: sizes.append(x.numel()) or x, lambda x: x):
            rounded_pass(runner, batch, ranks, checkpointing)
        return sum(sizes)

    replica = Replica(model_of("llama", tmp_path))
    batch = batch_for(replica.model, 40)
    ranks, runner = plan_sketches(replica, 1000)[0], replica.backward_runner(batch)
    assert kept(True) < kept(False) / 5


def test_a_gradient_that_is_not_finite_is_sent_as_no_targets(tmp_path):
    replica = Replica(model_of("llama", tmp_path))
    batch = batch_for(replica.model)
    worker = Worker(
        plain_recipe(Muon(), 1, 1000),
        replica,
        SimpleNamespace(device="cpu", first=lambda: batch, of_pass=lambda *_: [batch]),
    )
    worker.follow(worker.prepare())
    replica.model.model.norm.weight.data[0] = math.inf
    result = worker.run_pass(0, 0)
    assert math.isnan(result.loss) and result.sketches.targets == 0


def test_a_model_without_a_backward_pass_is_told_to_use_spsa(tmp_path):
    replica = Replica(model_of("llama", tmp_path))
    replica.model.model.norm.register_forward_hook(lambda module, inputs, output: output.detach())
    replica.model.lm_head.requires_grad_(False)
    replica = Replica(replica.model)
    batch = batch_for(replica.model)
    with pytest.raises(ModelError, match="spsa"):
        replica.backward_runner(batch).check(batch, plan_sketches(replica, 1000)[0])


def test_bytes_are_shared_evenly_and_small_parameters_are_sent_whole():
    shapes = {"wide": (64, 900), "tall": (900, 64), "thin": (4, 900), "bias": (10,)}
    specs = make_layout({name: torch.empty(shape) for name, shape in shapes.items()}).specs
    assert share_slopes(specs, 310) == {"bias": (1, 10), "thin": (4, 25), "tall": (10, 10), "wide": (10, 10)}


def test_too_few_bytes_are_refused_with_the_least_number(tmp_path):
    replica = Replica(model_of("llama", tmp_path))
    with pytest.raises(ConfigError) as raised:
        plan_sketches(replica, 300)
    least = int(raised.value.advice.split()[-1].rstrip("."))
    assert set(plan_sketches(replica, least)[0]) == {(1, 1)}
