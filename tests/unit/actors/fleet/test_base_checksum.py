"""A replica takes another's digest of the base model only if it has the same bytes."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

from actors.replica.actor import HandshakeReply, ReplicaActor
from tests.support.run_builder import write_config
from zoray.model.weights.digests import base_checksum
from zoray.run_file.load import load


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_checksum_sees_one_bit_of_any_weight_or_buffer(dtype: torch.dtype) -> None:
    model = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5)).to(dtype)
    checksums = {base_checksum(model)}
    tensors = list(model.state_dict().values())
    for tensor in tensors:
        tensor.view(-1).view(torch.uint8)[-1] ^= 1
        checksums.add(base_checksum(model))
    assert len(checksums) == len(tensors) + 1


@pytest.mark.slow
def test_a_known_digest_is_taken_for_the_same_checksum_and_for_no_other(tmp_path: Path) -> None:
    config = load(write_config(tmp_path, threads_per_replica=torch.get_num_threads()))

    def start(known: dict[str, str]) -> HandshakeReply:
        actor = ReplicaActor()
        actor.load("a", config, str(tmp_path / "snapshots"))
        return actor.handshake(actor.make_trainable_file(), base_digests=known)

    first = start({"another checksum": "another digest"})
    assert first.identity.base != "another digest"
    assert start({first.base_checksum: "as told"}).identity.base == "as told"
