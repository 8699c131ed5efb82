"""Get the quickstart's model and data, once.

The model is SmolLM2-135M-Instruct (Apache-2.0) from the Hugging Face hub. The data are 10,600 sentences from film
reviews (Pang and Lee 2005), each rated by 20 people for VADER (Hutto and Gilbert 2014, MIT). They are in the source
package `vaderSentiment`.
"""

from __future__ import annotations

import io
import json
import os
import random
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from zoray.errors import reason

HERE = Path(__file__).parent
HELD_OUT = 600
HELD_OUT_PROMPTS = 200
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def download(package: str, folder: Path) -> Path:
    """Download one source package without installing it; returns its file."""
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "download"]
    options = ["--no-deps", "--no-binary=:all:", "--no-build-isolation", "--dest", folder]
    if subprocess.run([*pip, *options, package], check=False).returncode:
        sys.exit(f"pip cannot download {package}, which holds the reviews.\nCheck the network and pip's index.")
    return next(folder.glob(f"{package.partition('==')[0]}*"))


def make_data(target: Path, folder: Path) -> None:
    """Write the sentences that people found good or bad, and not neutral."""
    package = download("vaderSentiment==3.3.2", folder)
    with tarfile.open(package) as outer:
        inner = next(name for name in outer.getnames() if name.endswith("hutto_ICWSM_2014.tar.gz"))
        with tarfile.open(fileobj=io.BytesIO(outer.extractfile(inner).read())) as archive:
            text = archive.extractfile("hutto_ICWSM_2014/movieReviewSnippets_GroundTruth.txt").read().decode("latin-1")
    rated = [line.split("\t") for line in text.splitlines()]
    rows = [
        {"sentence": words.strip(), "label": int(float(mean) > 0)} for _, mean, words in rated if abs(float(mean)) > 1
    ]
    random.Random(0).shuffle(rows)
    target.mkdir(exist_ok=True)
    for name, part in (("reviews", rows[HELD_OUT:]), ("reviews-eval", rows[:HELD_OUT])):
        (folder / name).write_text("".join(json.dumps(row) + "\n" for row in part))
        (folder / name).rename(target / f"{name}.jsonl")


def make_prompts(target: Path, folder: Path) -> None:
    """Write the short reviews, each with the word for whether it is good."""
    rows = [json.loads(line) for name in ("reviews-eval", "reviews") for line in (target / f"{name}.jsonl").open()]
    short = [
        {"review": row["sentence"], "answer": ["negative", "positive"][row["label"]]}
        for row in rows
        if 4 <= len(row["sentence"].split()) <= 8
    ]
    for name, part in (("prompts", short[HELD_OUT_PROMPTS:]), ("prompts-eval", short[:HELD_OUT_PROMPTS])):
        (folder / name).write_text("".join(json.dumps(row) + "\n" for row in part))
        (folder / name).rename(target / f"{name}.jsonl")


def make_model(target: Path) -> None:
    """Download the model into a folder, or exit with advice."""
    from huggingface_hub import snapshot_download

    print(f"downloading {MODEL} (270 MB)", flush=True)
    try:
        snapshot_download(MODEL, local_dir=target, allow_patterns=["*config.json", "*token*.json", "model.safetensors"])
    except Exception as error:  # exception types differ between versions of huggingface_hub
        sys.exit(
            f"{MODEL} cannot be downloaded from the Hugging Face hub: {reason(error.__cause__ or error)}.\n"
            "Check the network, or set HF_ENDPOINT to a mirror of the hub.\n"
            f"If you have the model in a folder, link it: ln -sT /path/to/folder {HERE.resolve() / 'model'}"
        )


def main() -> None:
    """Make what is missing."""
    os.environ["TQDM_DISABLE"] = "1"
    with tempfile.TemporaryDirectory(prefix=".new-", dir=HERE) as temporary:
        if not (HERE / "data" / "reviews-eval.jsonl").exists():
            print("downloading 10,600 rated sentences from film reviews (3 MB)", flush=True)
            make_data(HERE / "data", Path(temporary))
        if not (HERE / "data" / "prompts-eval.jsonl").exists():
            make_prompts(HERE / "data", Path(temporary))
        if not (HERE / "model" / "config.json").exists():
            if any((HERE / "model").glob("*")):
                sys.exit(f"{HERE.resolve() / 'model'} has files, but no config.json. Move them away.")
            make_model(Path(temporary, "model"))
            Path(temporary, "model").rename(HERE / "model")


if __name__ == "__main__":
    main()
