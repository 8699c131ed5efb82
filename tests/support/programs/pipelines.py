"""Takes one shard of a pipeline through runs, and saves what came out beside each run file.

    python -m tests.support.programs.pipelines RANK RENDEZVOUS RUN_FILE...

A run whose name is a key of `QUIRKS` has a Llama that is changed in that way. In the run `short`, the lowest shard
has no free memory.
"""

import logging
import os
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest.mock import patch

import torch
from transformers import modeling_utils
from transformers.models.llama import modeling_llama as llama

from tests.support.replica_life import live
from zoray.errors import ZorayError
from zoray.model.backward.taps import Taps
from zoray.run_file.load import load
from zoray.shards.pipeline.store import Pipeline
from zoray.shards.process_group import join_process_group

_block = llama.LlamaDecoderLayer.forward
_model = llama.LlamaModel.forward
_kept = {}


def keeps_a_tensor(self, hidden, **named):
    """A later shard would silently take its own first input."""
    if self.self_attn.layer_idx == 0:
        _kept["first"] = hidden.tanh()
    return _block(self, hidden + _kept.get("first", hidden), **named)


def reads_the_first_cache(self, hidden, **named):
    cache = named.get("cache", named.get("past_key_values"))  # transformers has renamed it
    shift = cache.layers[0].keys.mean() if cache is not None and self.self_attn.layer_idx else 0
    return _block(self, hidden + shift, **named)


def refuses_three_rows(self, hidden, **named):
    if self.self_attn.layer_idx == 1 and len(hidden) == 3:
        raise ValueError("not three")
    return _block(self, hidden, **named)


def skips_blocks(self, **named):
    early = []
    with self.layers[0].register_forward_hook(lambda _, args, output: early.append(output)):
        output = _model(self, **named)
    output.last_hidden_state = output.last_hidden_state + early[0]
    return output


QUIRKS = {
    "keeps": patch.object(llama.LlamaDecoderLayer, "forward", keeps_a_tensor),
    "reads": patch.object(llama.LlamaDecoderLayer, "forward", reads_the_first_cache),
    "refuses": patch.object(llama.LlamaDecoderLayer, "forward", refuses_three_rows),
    "skips": patch.object(llama.LlamaModel, "forward", skips_blocks),
    "short": patch.object(Pipeline, "room", lambda self: 0 if self.rank == self.size - 1 else 1 << 40),
}


@contextmanager
def noted_order():
    """Yield a list that gets an F when a pass begins its forward, and a B when it has run its backward pass."""
    order = []
    begin = Taps.__init__
    backward = Taps.backward
    with (
        patch.object(Taps, "__init__", lambda *args: (begin(*args), order.append("F"))[0]),
        patch.object(Taps, "backward", lambda *args: (backward(*args), order.append("B"))[0]),
    ):
        yield order


def outcome(config, folder, rank=0):
    """Return what `live` does, with the frozen weights that are held and the files that were opened; or an error."""
    held = []

    def note(model):
        held.extend(name for name, weight in model.named_parameters() if not (weight.is_meta or "lora_" in name))

    with (
        QUIRKS.get(config.run_name, nullcontext()),
        patch.object(logging.getLogger("zoray"), "handlers", []),
        patch.object(modeling_utils, "safe_open", wraps=modeling_utils.safe_open) as opened,
        noted_order() as order,
    ):
        try:
            result = live(config, folder / f"snapshots-{config.memory.kind}", rank, note)
        except ZorayError as error:
            logging.exception("refused")
            return {"error": str(error)}
    files = {Path(call.args[0]).name for call in opened.call_args_list}
    return {**result, "held": held, "files": files, "order": "".join(order)}


def main(rank, rendezvous, paths):
    join_process_group(rendezvous, rank, load(paths[0]).memory.shards, accelerator=False)
    for path in paths:
        print(path, flush=True)
        torch.save(outcome(load(path), path.parent, rank), path.with_suffix(f".{rank}.pt"))
    print("done", flush=True)
    os._exit(0)  # the threads of torch do not always end with the interpreter


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], list(map(Path, sys.argv[3:])))
