"""The self-check on a device whose products add up in an order that depends on the number of rows, as a GPU's do."""

import copy
import logging

import pytest
import torch
import transformers
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from zoray import Replica
from zoray.errors import RunError
from zoray.model.forward.batch import join_batches
from zoray.model.forward.self_check.trials import EPSILON, POINTS
from zoray.shards.blocks import transformer_blocks

aten = torch.ops.aten
WIDTH, TOKENS = 128, 12


class OrderByRows(TorchDispatchMode):
    """Products add up in float32 and round once. With few rows, the two halves of each sum are added up apart."""

    def __init__(self, few=3 * TOKENS):
        super().__init__()
        self._few = few

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func not in (aten.mm.default, aten.bmm.default, aten.addmm.default, aten.addmm_.default):
            return func(*args, **(kwargs or {}))
        *offset, left, right = (tensor.float() for tensor in args)
        rows = left[..., 0].numel()
        half = left.shape[-1] // 2 if rows <= self._few else 0
        product = left[..., :half] @ right[..., :half, :] + left[..., half:] @ right[..., half:, :] + sum(offset)
        return args[0].copy_(product) if func is aten.addmm_.default else product.to(args[-1].dtype)


@pytest.fixture(scope="module")
def with_lora():
    import peft

    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 256, "num_hidden_layers": 4, "num_attention_heads": 4}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=64, initializer_range=0.1, **sizes))
    return peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=1)).bfloat16()


@pytest.fixture
def model(with_lora):
    return copy.deepcopy(with_lora)


def batch(rows=3):
    ids = torch.randint(0, 64, (rows, TOKENS), generator=torch.Generator().manual_seed(0))
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": ids}


@pytest.mark.slow
def test_lora_in_bfloat16_shares_a_forward_although_rounding_depends_on_the_rows(model):
    replica = Replica(model)
    with OrderByRows():
        assert replica.run_self_check(batch()).reasons == ()
        together = replica.probers.checked.forward(POINTS, join_batches([batch()] * 4), [3] * 4, EPSILON)
        alone = [replica.probers.checked.forward([point], batch(), [3], EPSILON)[0] for point in POINTS]
    error = max((one.sums - other.sums).abs().max() for one, other in zip(together, alone, strict=True))
    assert error > 0.05 * (alone[0].sums - alone[1].sums).abs().max(), "the simulation is to upset a plain comparison"


def leak_between_rows(model):
    """Before any trained layer, so that it is the same at every point."""
    embedding = model.get_input_embeddings()
    embedding.register_forward_hook(lambda module, args, output: output + 0.05 * output.mean(0))


def rows_in_another_order(model):
    adapter = transformer_blocks(model)[1].self_attn.v_proj
    adapter.register_forward_pre_hook(lambda module, args: (args[0].flip(0),))
    adapter.register_forward_hook(lambda module, args, output: output.flip(0))


def scale_by_number_of_rows(model):
    model.get_decoder().norm.register_forward_hook(lambda module, args, output: output * len(output))


class ScaledNorm(nn.LayerNorm):
    """Looks like torch's norm, whose code a shared forward would run."""

    def forward(self, x):
        return 1.05 * super().forward(x)


def norm_with_its_own_code(model):
    model.get_decoder().norm = ScaledNorm(WIDTH, dtype=torch.bfloat16)


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "spoil", [leak_between_rows, rows_in_another_order, scale_by_number_of_rows, norm_with_its_own_code]
)
def test_a_model_that_is_wrong_in_a_shared_forward_is_still_rejected(model, spoil):
    spoil(model)
    with OrderByRows():
        (reason,) = Replica(model).run_self_check(batch()).reasons
    assert "wrong together" in reason


@pytest.mark.slow
@pytest.mark.parametrize("side_channel", [False, True])
def test_frozen_blocks_are_shared_unless_they_depend_on_the_place_of_a_row(model, side_channel):
    *frozen, _ = transformer_blocks(model.requires_grad_(False))
    transformer_blocks(model)[-1].self_attn.v_proj.lora_B.requires_grad_(True)
    if side_channel:
        kept = []
        model.get_input_embeddings().register_forward_hook(lambda *call: kept.append(call[-1]))
        frozen[1].mlp.register_forward_hook(lambda *call: call[-1] + kept[-1][: len(call[-1])])
    replica = Replica(model)
    with OrderByRows(few=5 * TOKENS):
        assert replica.run_self_check(batch()).by_row
    assert replica.probers.checked.shared_blocks == ([] if side_channel else frozen)


def header(by_row):
    return {"identity": {"proof": {"by_row": by_row}}}


def forwards_of_a_pass(replica):
    calls = []
    with replica.model.get_input_embeddings().register_forward_hook(lambda *call: calls.append(call)):
        replica.run_pass(0, [0, 1], [batch()] * 2, EPSILON)
    return len(calls)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", [False, True])
def test_a_replica_adopts_what_the_run_has_recorded(model, recorded, caplog):
    if recorded:
        leak_between_rows(model)
    replica = Replica(model)
    assert replica.run_self_check(batch()).by_row is not recorded
    with caplog.at_level(logging.WARNING):
        for _ in range(2):
            replica.adopt_self_check(header(recorded))
    assert replica.self_check.by_row is recorded and len(caplog.messages) == 1
    assert forwards_of_a_pass(replica) == (1 if recorded else 4)


@pytest.mark.slow
def test_a_replica_that_cannot_share_a_forward_at_all_is_refused(model):
    model.get_decoder().register_parameter("extra", nn.Parameter(torch.zeros(4, 4, dtype=torch.bfloat16)))
    replica = Replica(model)
    replica.run_self_check(batch())
    with pytest.raises(RunError, match="copies of its weights"):
        replica.adopt_self_check(header(True))
