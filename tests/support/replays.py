"""Runs with and without CUDA graphs, on the imitated GPU or a real one."""

import json
import logging
import random
from contextlib import ExitStack, contextmanager
from functools import partial
from logging.handlers import BufferingHandler
from unittest.mock import patch

import torch
from torch import distributed

from tests.support.families import FAMILIES, make_family
from tests.support.four_bits import model_keys
from tests.support.local_run import LocalRun
from tests.support.tiny_models import SENTENCES, make_model
from zoray.generation.completion import Generation, Sampling
from zoray.generation.decoder import Decoder
from zoray.generation.packed import PackedDecoder
from zoray.generation.text import Detokenizer
from zoray.inference.network import Network
from zoray.model import gpu_path
from zoray.model.forward import packed_rows
from zoray.model.replica import Replica
from zoray.model.weights.source import load_tokenizer
from zoray.step.loading.load import load_model
from zoray.system import capture, graphs
from zoray.system.transfers import host_copy

WORDS = " ".join(SENTENCES).split()
TEXT = {"kind": "causal_lm", "prompt": "{prompt} ", "text_column": "chosen"}
LABEL_WORDS = {"kind": "classification", "prompt": "{text}:", "label_words": {0: "a", 1: "the"}, "examples": 0}
PHRASES = LABEL_WORDS | {"label_words": {0: "a film", 1: "the long story"}}
ADAMW = {"task": TEXT, "optimizer": "adamw", "batch_size": 6, "per_pass_batch_size": 3}
SPSA = {"task": LABEL_WORDS, "trainable": {"calibrated": {"examples": 4}}, "directions": 16}
RUNS = {
    "adamw": ADAMW,
    "calibrated": SPSA,
    "checkpointing and a delay": ADAMW | {"gradient_checkpointing": True, "delay": 1},
    "dpo": ADAMW | {"task": {}, "loss": "dpo", "batch_size": 4, "per_pass_batch_size": 2},
    "split batches": ADAMW | {"memory": {"max_tokens": 40}, "max_steps": 4},
    "label words by backprop": ADAMW | {"task": LABEL_WORDS},
    "candidates of several tokens": SPSA | {"task": PHRASES},
    "weighted candidates by backprop": ADAMW | {"task": PHRASES | {"class_weight": "balanced"}},
    "several groups in a pass": SPSA | {"directions_per_pass": 16},
    "all weights, with the head": SPSA
    | {"method": "mezo", "trainable": "full", "directions": 2, "learning_rate": 1e-4},
    "mezo on padded rows": SPSA | {"method": "mezo", "trainable": "lora", "directions": 2, "learning_rate": 1e-3},
    # In float32: the probe from which its head starts magnifies the rounding of 16 bits to a few percent of the loss.
    "an encoder": ADAMW | {"task": {"kind": "classification"}, "model": "roberta", "dtype": "float32"},
}
REWARD = {"kind": "reward", "prompt": "{prompt} ", "chat": False, "max_new_tokens": 26, "stop": [" film"], "samples": 4}
REWARD["reward"] = "tests.support.reward_functions:variety"
SHORT = {"max_steps": 2, "max_eval_samples": 2}
SAMPLING = {
    "policy gradient": {"task": REWARD, "optimizer": "adamw", "batch_size": 2, "per_pass_batch_size": 2} | SHORT,
    "evolution": {"task": REWARD | {"samples": 1}, "trainable": "lora", "method": "mezo", "learning_rate": 1e-3}
    | {"directions": 2, "per_direction_batch_size": 2}
    | SHORT,
}
ALL_KERNELS = ["buckets", "attention", "norm", "rotation", "activation", "loss"]


def write(folder, keys, longest=12):
    """Return the path of a run file, whose rows have many lengths."""
    folder.mkdir()
    rng = random.Random(0)

    def text(shortest):
        return " ".join(rng.choices(WORDS, k=rng.randint(shortest, longest)))

    columns = ["prompt", "chosen", "rejected"] if keys.get("loss") == "dpo" else ["prompt", "chosen", "text"]
    # Held-out rows are sorted by length, so only those of one length give batches that share a bucket.
    for name, count, shortest in (("train", 60, 1), ("eval", 24, longest)):
        rows = [{column: text(shortest) for column in columns} | {"label": int(row % 3 == 0)} for row in range(count)]
        rows = [{key: row[key] for key in columns} for row in rows] if "rejected" in columns else rows
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    kind = keys.get("model", "llama")
    if form := keys.get("stored as"):
        keys = {key: value for key, value in keys.items() if key != "stored as"}
        model = model_keys(form, folder)["base"]
    elif kind in FAMILIES:
        model = make_family(kind, folder)
    else:
        model = make_model(kind, folder, **({"num_hidden_layers": 3} if kind == "llama" else {}))
    task = {"train": "train.jsonl", "eval": "eval.jsonl", "max_length": 64, "score_trained_rows": True, **keys["task"]}
    usual = {"dtype": "bfloat16", "max_steps": 8}
    (folder / "run.yaml").write_text(json.dumps(usual | keys | {"model": str(model), "task": task}))
    return folder / "run.yaml"


@contextmanager
def eagerly():
    """Let replicas have their kernels, and no graphs."""
    follow = gpu_path.GpuPath.follow
    with (
        patch.object(gpu_path.GpuPath, "follow", lambda path, recorded, replays: follow(path, recorded, False)),
        patch.object(graphs.Graphs, "_capture_if_repeated", lambda *_: None),
    ):
        yield


@contextmanager
def counted_tokens(tally):
    """Yield what the host does for each token that is generated without a prompt beside it."""
    tokens = []
    go_on = PackedDecoder._continue

    def counted(decoder, stretch):
        before = tally.copy()
        replays = decoder.graphs.replays
        go_on(decoder, stretch)
        tokens.append({"waits": 0, "is replayed": decoder.graphs.replays > replays} | dict(tally - before))

    with patch.object(PackedDecoder, "_continue", counted):
        yield tokens


@contextmanager
def frozen_positions():
    """Let a graph keep the positions of the token with which it was captured."""
    token = PackedDecoder._token
    kept = []

    def frozen(decoder, inputs):
        if torch.cuda.is_current_stream_capturing():
            inputs = inputs._replace(positions=next(old for old in kept if old.shape == inputs.positions.shape))
        else:
            kept.append(inputs.positions)
        return token(decoder, inputs)

    with patch.object(PackedDecoder, "_token", frozen):
        yield


def forgotten_tensors():
    """Let a pause carry only the graph's inputs and the largest tensors, and so lose RoPE's angles."""
    cut = capture._Capture.cut

    def forgetting(own):
        largest = sorted(own._in_use, key=lambda storage: storage.nbytes())[-1]
        small = [storage for storage in own._in_use if storage.nbytes() < largest.nbytes() and storage.nbytes() > 200]
        own._in_use -= small
        cut(own)

    return patch.object(capture._Capture, "cut", forgetting)


def no_room_in_one_shard():
    """Let the capture of rank 1 run out of memory in its second block."""
    cut = capture._Capture.cut

    def failing(own):
        if distributed.get_rank() == 1 and len(own.segments) == 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        cut(own)

    return patch.object(capture._Capture, "cut", failing)


@contextmanager
def frozen_length():
    """Give attention the length of the longest row as a Python number, which a graph keeps for all later batches."""
    in_bucket = packed_rows.RowTree.in_bucket
    kernel = packed_rows._causal_varlen()
    longest = {}

    def noting(tree, *args, **kwargs):
        packed = in_bucket(tree, *args, **kwargs)
        longest.setdefault(len(packed.tokens), int(host_copy(packed.parts.of_queries).diff().max()))
        return packed

    def attention(query, key, value, query_ends, key_ends, *bounds, scale):
        if torch.cuda.is_current_stream_capturing():
            bounds = [longest[len(query)]] * 2
        return kernel(query, key, value, query_ends, key_ends, *bounds, scale=scale)

    with (
        patch.object(packed_rows.RowTree, "in_bucket", noting),
        patch.object(packed_rows, "_causal_varlen", lambda: attention),
    ):
        yield


@contextmanager
def moved_buffer():
    """Give the trained weights new memory with each commit. The old memory stays as it is."""
    apply = Replica.apply
    old = []

    def moving(replica, commits):
        for parameter in replica.memory.parameters.values():
            old.append(parameter.data)
            parameter.data = parameter.data.clone()
        apply(replica, commits)

    with patch.object(Replica, "apply", moving):
        yield


@contextmanager
def unguarded():
    """Trust each graph, and do not look where the weights are."""
    with (
        patch.object(graphs, "_all_bits", lambda _: torch.zeros(1)),
        patch.object(gpu_path, "_state_of", lambda *_: tuple),
    ):
        yield


@contextmanager
def waiting_model():
    """Let the model read a value of the device, as dynamic RoPE does."""
    attend = packed_rows.PackedRows.attend

    def reading(rows, query, key, value, scale):
        float(query.detach().sum())
        return attend(rows, query, key, value, scale)

    with patch.object(packed_rows.PackedRows, "attend", reading):
        yield


@contextmanager
def full_memory():
    """Let the upload of a pass's rows fail without checkpointing and with it, when graphs have been replayed."""
    in_bucket = packed_rows.RowTree.in_bucket
    apply = Replica.apply
    failures = []

    def applying(replica, commit):
        apply(replica, commit)
        if replica.step == 2:
            failures.extend([torch.OutOfMemoryError("CUDA out of memory")] * 2)

    def failing(*args, **kwargs):
        if failures:
            raise failures.pop()
        return in_bucket(*args, **kwargs)

    with patch.object(packed_rows.RowTree, "in_bucket", failing), patch.object(Replica, "apply", applying):
        yield


@contextmanager
def failing_kernel(function):
    """Let a function of a kernel's library fail, but only after the self-check."""
    follow = gpu_path.GpuPath.follow

    def following(path, *arguments):
        stack.enter_context(patch(function, side_effect=RuntimeError("out of resource: shared memory")))
        follow(path, *arguments)

    with ExitStack() as stack, patch.object(gpu_path.GpuPath, "follow", following):
        yield


PLANTED = {
    "eager": [eagerly],
    "forgotten-tensors": [forgotten_tensors],
    "no-room-for-all": [partial(patch, "zoray.shards.zero3._SHARE_FOR_WHOLE", 0)],
    "no-room-in-one-shard": [no_room_in_one_shard],
    "failing-attention": [partial(failing_kernel, "torch.ops.torch_attn._varlen_attn_backward")],
    "failing-activation": [partial(failing_kernel, "liger_kernel.ops.swiglu.swiglu_backward")],
    "frozen-length": [frozen_length],
    "frozen-length-unguarded": [frozen_length, unguarded],
    "frozen-positions": [frozen_positions],
    "moved-buffer": [moved_buffer],
    "moved-buffer-unguarded": [moved_buffer, unguarded],
    "waiting-model": [waiting_model],
    "full-memory": [full_memory],
}


def train(config, replays, tally):
    """Return a run's commits and evaluation, its warnings, and what the host did in each pass, by a `Counter` of it."""
    log = BufferingHandler(1000)
    with ExitStack() as stack:
        logging.getLogger("zoray").addHandler(log)
        stack.callback(logging.getLogger("zoray").removeHandler, log)
        for planted in PLANTED.get(config.run_name, ()) if replays else ():
            stack.enter_context(planted())
        if not replays:
            stack.enter_context(eagerly())
        tokens = stack.enter_context(counted_tokens(tally))
        run = LocalRun(config, device="cuda")
        worker = run.worker
        passes = []
        run_pass = worker.run_pass

        def counted(*arguments):
            before = tally.copy()
            result = run_pass(*arguments)
            passes.append(dict(tally - before))
            return result

        worker.run_pass = counted
        commits = [(commit.hash, commit.loss) for commit in run.steps()]
        before = run.replica.gpu_path.graphs.replays
        held_out = [worker.evaluate(run.batches.of_evaluation(number)) for number in range(run.task.eval_batches)]
    return {
        "ledger": commits,
        "held out": [part.loss for part in held_out],
        "digest": run.replica.digest(),
        "kernels": run.header.get("kernels"),
        "is quantized": any(tensor.itemsize == 1 or tensor.dtype == torch.int32 for tensor in run.model.parameters()),
        "passes": passes,
        "tokens": tokens,
        "replays": before,
        "eval replays": run.replica.gpu_path.graphs.replays - before,
        "graphs": run.replica.gpu_path.graphs.captured,
        "warnings": [record.getMessage() for record in log.buffer],
    }


def in_both_ways(config, tally):
    """Return the results of a run without graphs and with them. If its name is in `PLANTED`, those have that fault."""
    return {"eager": train(config, False, tally), "replayed": train(config, True, tally)}


def serve_both_ways(config, tally):
    """Return the completions of rows that join while others run, with and without graphs, as `in_both_ways` does."""
    model = load_model(config).to("cuda")
    tokenizer = load_tokenizer(config.model_keys)
    results = {}
    for way in ("eager", "replayed"):
        decoder = Decoder(Network(model, 64, [6, 7, 8, 9]), 0, {}, needs_transformers=False)
        decoder.graphs.is_on = way == "replayed"
        rows = []
        with counted_tokens(tally) as tokens:
            for seed in range(10):
                sampling = Sampling(seed % 3, 0.9 if seed > 6 else 1.0, seed)
                prompt = [5, 6, 7, *range(8, 8 + seed)]
                rows.append(Generation(prompt, 40 - seed, {9}, Detokenizer(tokenizer, [], []), sampling))
                decoder.add(rows[-1])
                for _ in range(4):
                    decoder.step()
            while decoder.generations:
                decoder.step()
        results[way] = {"completions": [(row.tokens, row.logprobs) for row in rows], "tokens": tokens}
    return results


def has_the_eager_bits(result):
    return all(result["replayed"][key] == result["eager"][key] for key in ("ledger", "held out", "digest"))


def about_graphs(result):
    return [warning for warning in result["replayed"]["warnings"] if "CUDA graphs" in warning]
