"""`zoray init`: writes an example to start from, or converts the run file of another trainer.

All examples are made of the same messages to a customer service.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

from zoray.errors import ConfigError, RunError

_FILES = Path(__file__).parents[1] / "examples"

_HELD_OUT = 24
"""The last rows of messages.tsv, which become eval.jsonl."""


def _chat(team: str, message: str) -> dict[str, Any]:
    reply = f"Thank you. I have passed this on to our {team} team."
    return {"messages": [{"role": "user", "content": message}, {"role": "assistant", "content": reply}]}


def _classification(team: str, message: str) -> dict[str, Any]:
    return {"text": message, "label": team}


def _reward(team: str, message: str) -> dict[str, Any]:
    return {"message": message}


EXAMPLES: dict[str, Callable[[str, str], dict[str, Any]]] = {
    "chat": _chat,
    "classification": _classification,
    "reward": _reward,
}
"""Makes a row of each example's data."""


def init(example: str, to: Path, source: Path | None = None) -> None:
    """Write an example's files into a folder, and say what to do next.

    Args:
        source: A run file of TRL, Axolotl or LLaMA-Factory, which is converted in place of an example.

    Raises:
        ConfigError: there is no such example, or the file cannot be converted.
        RunError: one of the files exists, or the folder cannot be written.
    """
    report = ""
    if source is not None:
        if example != "chat":
            advice = "leave one of them out; --to names the folder"
            raise ConfigError(f"Both the example {example!r} and --from are given.", where="zoray init", advice=advice)
        from launch.preparing._convert import converted

        text, report = converted(source.expanduser(), to.expanduser())
        texts = {"run.yaml": text}
    elif example in EXAMPLES:
        texts = _files_of(example)
    else:
        advice = f"choose one of {', '.join(EXAMPLES)}; --to names the folder, and --from a file to convert"
        raise ConfigError(f"There is no example {example!r}.", where="zoray init", advice=advice)
    paths = _write(texts, to)
    run_file = shlex.quote(str(paths[0]))
    print(f"{report}wrote {', '.join(map(str, paths))}")
    print(f"  zoray preview {run_file}   # what the model will read")
    print(f"  zoray train {run_file}" + ("   # on GPUs, add gpus_per_replica=1" if source else ""))


def _write(texts: dict[str, str], to: Path) -> list[Path]:
    """Write all files, or none if one of them exists."""
    files = {to.expanduser() / name: text for name, text in texts.items()}
    advice = "name another folder with --to"
    try:
        if taken := [path.name for path in files if path.is_symlink() or path.exists()]:
            what = f"Nothing was written, because the folder has {', '.join(taken)} already."
            raise RunError(what, where=str(to.absolute()), advice=advice)
        to.expanduser().mkdir(parents=True, exist_ok=True)
        for path, text in files.items():
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise RunError(f"The files cannot be written: {error.strerror}.", where=str(to), advice=advice) from error
    return list(files)


def _files_of(example: str) -> dict[str, str]:
    """Return the text of each file by its name; the run file comes first."""
    lines = (_FILES / "messages.tsv").read_text("utf-8").splitlines()[1:]
    rows = [json.dumps(EXAMPLES[example](*line.split("\t"))) + "\n" for line in lines]
    files = {
        "run.yaml": (_FILES / f"{example}.yaml").read_text("utf-8"),
        "train.jsonl": "".join(rows[:-_HELD_OUT]),
        "eval.jsonl": "".join(rows[-_HELD_OUT:]),
    }
    if example == "reward":
        files["rewards.py"] = (_FILES / "rewards.py").read_text("utf-8")
    return files
