"""Starts a shard as a run's first replica, and then as a later one. It prints what both starts have cost, as JSON.

python -m tests.support.programs.sharded_start RANK PLACE RUN_FILE
"""

import json
import os
import sys
from pathlib import Path
from unittest.mock import patch

from actors.protocol import wire
from actors.protocol.messages import Item
from actors.replica.actor import ReplicaActor
from zoray.run_file.load import load
from zoray.shards.gathering import Gatherer
from zoray.step.records import Kind


def start(rank, place, config, file=None, self_checks=None):
    actor = ReplicaActor()
    actor.load("r0", config, "snapshots", rank, place)
    with patch.object(Gatherer, "gather", autospec=True, side_effect=Gatherer.gather) as gather:
        is_first = file is None
        file = actor.make_trainable_file() if is_first else file
        reply = actor.handshake(file, self_checks=self_checks)
        actor.join(reply.header, bytes(32), {})
        if is_first:
            first, *further = (Item(Kind.EVAL, 0, part) for part in range(rank, reply.eval_batches, 2))
            actor.work(wire.encode_request(first, further=further))
    result = {
        "gathers": gather.call_count / actor.loaded.model.config.num_hidden_layers,
        "pass": repr(actor.checked.worker.run_pass(0, 0)),
        "identity": repr(reply.identity),
        "swept": reply.swept,
    }
    return file, reply, result


def main():
    rank = int(sys.argv[1])
    config = load(Path(sys.argv[3]), ["memory={kind: zero3, shards: 2}", "threads_per_replica=1"])
    os.environ["DS_ACCELERATOR"] = "cpu"
    file, reply, first = start(rank, sys.argv[2], config)
    _, _, later = start(rank, None, config, file, dict([reply.self_check]))
    print(json.dumps([first, later]), flush=True)
    os._exit(0)  # the threads of torch and DeepSpeed do not always end with the interpreter


if __name__ == "__main__":
    main()
