"""Each verb and call that uses a trained model, on a small and a large input, beside a loop of transformers.

    python -m benchmarks.speed.inference DATA FOLDER [--uses NAME...]

FOLDER keeps three short runs and their merged exports: SmolLM2-135M with LoRA on E2E's chats, the same with a linear
probe on TREC's label words behind few-shot examples, and all-MiniLM-L6-v2 with LoRA and a head on eight intents of
Banking77. The peer is `benchmarks.support.inference_peer`. Completions are greedy, and have up to 24 tokens.

Times are the CPU times of all processes, with one thread each. A command is timed with its start, and so is its peer.
Calls and requests find the model loaded on both sides, and each gets other rows than the one before.
The rows mix lengths: E2E with GSM8K, and Banking77 with SST-2 and RTE.
"""

from __future__ import annotations

import argparse
import csv
import ctypes
import json
import os
import random
import re
import resource
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import Request, urlopen

import psutil
import torch

import zoray
from benchmarks.support.common import MODEL, ROOT, sized, write_rows
from benchmarks.support.figures import Figure, compared, record
from benchmarks.support.inference_peer import NEW_TOKENS, WORDS, Peer, Rows

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"

_KEY = secrets.token_hex(8)

_LEAST_SECONDS = sized(1.0, 0.0)
"""A call is repeated until its peer has taken this long."""

Work = Callable[[Rows], Sequence[str]]
"""A function from rows to their answers."""


class Use(NamedTuple):
    """A verb or a call.

    Attributes:
        run: The name of the run that it is used on.
        method: The method of `Peer` that does the same.
        sizes: The rows of the small and of the large input.
    """

    run: str
    method: str
    sizes: tuple[int, int]


USES = {
    "run.generate": Use("chat", "complete", (1, 24)),
    "run.predict": Use("encoder", "classify", (1, 600)),
    "run.predict-words": Use("probe", "choose", (1, 96)),
    "run.evaluate": Use("chat", "evaluate", (2, 32)),
    "serve": Use("chat", "complete", (1, 16)),
    "serve-continuous": Use("chat", "complete_continuously", (1, 16)),
    "classify": Use("encoder", "classify", (1, 600)),
    "predict": Use("encoder", "classify", (10, 1200)),
    "predict-chat": Use("chat", "complete", (1, 32)),
    "eval": Use("chat", "evaluate", (16, 48)),
    "answers": Use("encoder", "classify", (10, 600)),
}


def read(path: Path) -> list[Any]:
    """Return the rows of a CSV or JSONL file."""
    with path.open(newline="") as file:
        return list(csv.DictReader(file) if path.suffix == ".csv" else map(json.loads, file))


def chat(question: str, answer: str) -> dict[str, Any]:
    """Return a conversational prompt and its completion."""
    return {"prompt": [{"role": "user", "content": question}], "completion": [{"role": "assistant", "content": answer}]}


def train(data: Path, name: str) -> None:
    """Train and export a run of four steps, unless that is done."""
    chats = [chat(row["facts"], row["text"]) for row in read(data / "e2e/train.jsonl")[:64]]
    intents = {"train": read(data / "banking8/train.csv")[::4], "label_column": "category"}
    questions = {"train": read(data / "trec/train.jsonl")[:96], "prompt": "Question: {text}\nType:"}
    keys: dict[str, Any] = {
        "chat": {"model": MODEL, "optimizer": "adamw", "batch_size": 4, "task": {"train": chats, "max_length": 512}},
        "encoder": {"model": ENCODER, "optimizer": "adamw", "task": intents},
        "probe": {"model": MODEL, "trainable": "head", "task": questions | {"label_words": dict(enumerate(WORDS))}},
    }
    if not Path(f"{name}-export").exists():
        run = zoray.train(run_name=name, max_steps=4, replicas=1, load_best_model_at_end=False, **keys[name])
        run.export(f"{name}-export", step=4)


def inputs(data: Path, run: str) -> list[dict[str, Any]]:
    """Return shuffled rows of unlike lengths, from other data than the run's own too."""
    if run == "chat":
        rows = [chat(row["facts"], row["text"]) for row in read(data / "e2e/validation.jsonl")[::3]]
        rows += [chat(row["question"], row["answer"]) for row in read(data / "gsm8k/validation.jsonl")[:100]]
    elif run == "encoder":
        rows = read(data / "banking8/test.csv")
        texts = [row["sentence"] for row in read(data / "sst2/validation.jsonl")]
        texts += [row["premise"] for row in read(data / "rte/validation.jsonl")]
        rows += [{"text": text, "category": rows[0]["category"]} for text in dict.fromkeys(texts)]
    else:
        rows = [{"text": row["text"]} for row in read(data / "trec/validation.jsonl")]
    random.Random(0).shuffle(rows)
    return rows


def all_cpu_seconds() -> float:
    """Return the CPU time of this process and of its descendants, ended or not. psutil's has steps of 10 ms."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = ended.ru_utime + ended.ru_stime
    for process in psutil.Process().children(recursive=True):
        clock = ctypes.c_int()
        if not ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)):
            seconds += time.clock_gettime(clock.value) + sum(process.cpu_times()[2:4])
    return seconds


def timed(work: Work, rows: Rows) -> tuple[float, Sequence[str]]:
    """Return the CPU seconds of some work, and its answers."""
    others = all_cpu_seconds()
    started = time.process_time()
    answers = work(rows)
    own = time.process_time() - started
    return own + all_cpu_seconds() - others, answers


def command(*words: str) -> str:
    """Run a module, and return what it has printed."""
    done = subprocess.run([sys.executable, "-m", *words], capture_output=True, text=True)
    if done.returncode:
        raise ChildProcessError(done.stdout + done.stderr)
    return done.stdout


@contextmanager
def server(run: str, route: str) -> Iterator[Callable[[Any], bytes]]:
    """Serve a run on loopback, and yield a function that posts a request."""
    words = [sys.executable, "-m", "zoray", "serve", run, "--port", "0"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = next(found[0] for line in process.stdout or () if (found := re.search(r"http://[\d.:]+", line)))
            headers = {"Authorization": f"Bearer {_KEY}"}
            yield lambda body: urlopen(Request(address + route, json.dumps(body).encode(), headers)).read()
        finally:
            process.terminate()


def streamed(post: Callable[[Any], bytes], rows: Rows) -> list[str]:
    """Return the completions of concurrent streams."""

    def completion(row: dict[str, Any]) -> str:
        reply = post({"messages": row["prompt"], "max_tokens": NEW_TOKENS, "temperature": 0, "stream": True})
        events = map(json.loads, re.findall(rb"^data: (\{.*)", reply, re.MULTILINE))
        return "".join(event["choices"][0]["delta"].get("content") or "" for event in events)

    with ThreadPoolExecutor(len(rows)) as clients:
        return list(clients.map(completion, rows))


def loaded_side(name: str, use: Use, stack: ExitStack) -> Work | None:
    """Return Zoray's side of a call or a request, or None for a command."""
    if name.startswith("serve"):
        return partial(streamed, stack.enter_context(server(use.run, "/v1/chat/completions")))
    if name == "classify":
        post = stack.enter_context(server(use.run, "/classify"))
        return lambda rows: [one["label"] for one in json.loads(post({"input": [row["text"] for row in rows]}))["data"]]
    run = stack.enter_context(zoray.open(use.run))
    if name == "run.generate":
        return lambda rows: run.generate([row["prompt"] for row in rows], step=4, max_new_tokens=NEW_TOKENS)
    if name == "run.evaluate":
        return lambda rows: [f"{run.evaluate(task={'eval': list(rows), 'score_trained_rows': True})['loss']:.3f}"]
    if name.startswith("run.predict"):
        return lambda rows: [row["prediction"] for row in run.predict([row["text"] for row in rows], step=4)]
    return None


def of_zoray(name: str, use: Use, rows: Rows) -> list[str]:
    """Return the answers of a command of Zoray. `answers` shows only some."""
    write_rows(Path("rows.jsonl"), rows)
    held_out = ["task.eval=rows.jsonl", "task.score_trained_rows=true"]
    if name == "eval":
        return [f"{json.loads(command('zoray', 'eval', use.run, '--json', *held_out))['loss']:.3f}"]
    if name == "answers":
        return [command("zoray", "answers", use.run, *held_out).split()[0]]
    limit = ["--max-new-tokens", str(NEW_TOKENS)] if use.run == "chat" else []
    Path("predicted.jsonl").unlink(missing_ok=True)
    command("zoray", "predict", use.run, "rows.jsonl", "--to", "predicted.jsonl", "--step", "4", *limit)
    return [list(row.values())[len(rows[0])] for row in read(Path("predicted.jsonl"))]


def of_peer(name: str, use: Use, rows: Rows) -> list[str]:
    """Return the answers of the peer's command. For `answers`, it too loads two models, and counts the right rows."""
    write_rows(Path("rows.jsonl"), rows)
    exports = [f"{use.run}-export"] * (2 if name == "answers" else 1)
    answers: list[str] = json.loads(command("benchmarks.support.inference_peer", use.method, "rows.jsonl", *exports))
    if name == "answers":
        return [str(sum(label == row["category"] for label, row in zip(answers, rows, strict=True)))]
    return answers


def measure(name: str, rows: list[dict[str, Any]], peers: Callable[[Path], Peer]) -> Iterator[Figure]:
    """Yield the figures of a use's small and large input."""
    use = USES[name]
    with ExitStack() as stack:
        if ours := loaded_side(name, use, stack):
            sides = [ours, getattr(peers(Path(f"{use.run}-export")), use.method)]
            for side in sides:
                side(rows[-1:])
        else:
            sides = [partial(of_zoray, name, use), partial(of_peer, name, use)]
        for key, size in zip(("small", "large"), use.sizes, strict=True):
            size = sized(size, min(size, 3))
            seconds = [0.0, 0.0]
            agreed: list[bool] = []
            calls = 0
            while not calls or seconds[1] < _LEAST_SECONDS:
                given, rows = rows[:size], rows[size:] + rows[:size]
                (own, answers), (other, expected) = (timed(side, given) for side in sides)
                seconds = [seconds[0] + own, seconds[1] + other]
                agreed += (one.strip() == same.strip() for one, same in zip(answers, expected, strict=True))
                calls += 1
            means = [total / calls for total in seconds]
            yield Figure(f"{name}-{key}", rows=size, **compared(*means), agreed=sum(agreed), answers=len(agreed))


def main() -> None:
    """Measure the uses that are named, or all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--uses", nargs="+", choices=USES, default=USES)
    arguments = parser.parse_args()
    data = arguments.data.resolve()
    arguments.folder.mkdir(exist_ok=True)
    os.environ.update(OMP_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", PYTHONPATH=str(ROOT))
    os.environ["ZORAY_API_KEY"] = _KEY
    torch.set_num_threads(1)
    peers = cache(Peer)
    for name in arguments.uses:
        with chdir(arguments.folder):
            train(data, USES[name].run)
            figures = list(measure(name, inputs(data, USES[name].run), peers))
        record(__file__, figures)


if __name__ == "__main__":
    main()
