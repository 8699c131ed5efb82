"""Replicas in the test's process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn

from actors.replica.actor import HandshakeReply, ReplicaActor
from tests.support.run_builder import write_config
from zoray.model.replica import Replica
from zoray.run_file.load import load


def start_replica(folder: Path, **keys: Any) -> HandshakeReply:
    actor = ReplicaActor()
    config = load(write_config(folder, threads_per_replica=torch.get_num_threads(), **keys))
    actor.load("a", config, str(folder / "snapshots"))
    return actor.handshake(actor.make_trainable_file())


def new_replica(dtype: torch.dtype = torch.float32) -> Replica:
    torch.manual_seed(0)
    return Replica(nn.Sequential(nn.Linear(6, 5), nn.LayerNorm(5)).to(dtype), 3)
