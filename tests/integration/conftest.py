"""One local Ray and one pool of replica processes for all integration tests; the coordinator runs in this process."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.commands import running_ray
from tests.support.ray_recipes import LONG
from tests.support.ray_runs import (
    Inputs,
    Launch,
    Ran,
    call_and_await,
)
from tests.support.tiny_models import SENTENCES, make_model
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig


@pytest.fixture(scope="package")
def local_ray(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[None]:
    # Replicas inherit the environment of the raylet, and with it the address of the S3 server, if moto is installed.
    if importlib.util.find_spec("moto") is not None:
        request.getfixturevalue("s3_server")
    os.environ["ZORAY_CACHE"] = str(tmp_path_factory.mktemp("cache"))
    with running_ray(cpus=4):
        yield


@pytest.fixture(scope="package")
def pool(local_ray: None) -> Iterator[Any]:
    """The processes of replicas: the next test goes on with those of the last one."""
    from actors.cluster.pool import ReplicaPool

    with ReplicaPool(embedded=True) as pool:
        yield pool


@pytest.fixture(scope="package")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Inputs:
    folder = tmp_path_factory.mktemp("inputs")
    rows = [{"text": " ".join(SENTENCES[(i * j) % 7] for j in range(4)), "label": i % 2} for i in range(40)]
    for name, part in (("train", rows[:30]), ("eval", rows[30:])):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))
    data = {
        "train": str(folder / "train.jsonl"),
        "eval": str(folder / "eval.jsonl"),
        "score_trained_rows": True,
        "max_length": 16,
    }
    base = {
        "model": str(make_model("gpt2", folder)),
        "task": {"kind": "causal_lm", **data},
        "method": "curvature",
        "max_steps": 6,
        "directions": 4,
        "per_direction_batch_size": 2,
        "output_dir": str(folder / "runs"),
    }
    return Inputs(folder, base)


@pytest.fixture(scope="package")
def launch(pool: Any) -> Launch:
    """`launch(config, folder=None, at=None)`: run to the end, or resume the run of a folder.

    `at(coordinator, record)` is called after each step, and may be async: no step begins before it returns, while
    replicas join and end as ever.
    """
    from actors.coordinator.coordinator import Coordinator

    def run(config: RunConfig, folder: RunFolder | None = None, at: Callable[[Any, Any], Any] | None = None) -> Ran:
        class Observed(Coordinator):
            async def report(self, record: Any) -> None:
                await super().report(record)
                if at is not None:
                    await call_and_await(at, self, record)

        async def follow() -> Ran:
            run_folder = folder or RunFolder.create(config, "test")
            coordinator = Observed(config, str(run_folder.path), pool=pool)
            await coordinator.prepare(resume=folder is not None)
            return Ran(run_folder, await coordinator.run(), coordinator)

        return asyncio.run(follow())

    return run


@pytest.fixture(scope="package")
def undisturbed(inputs: Inputs, launch: Launch) -> Ran:
    """A `LONG` run with one replica to which nothing happens."""
    return launch(inputs.config(replicas=1, **LONG))


@pytest.fixture
def workplace(inputs: Inputs, tmp_path: Path) -> Path:
    """A folder with run.yaml, where commands are run."""
    keys = {
        **inputs.base,
        "max_steps": 1000,
        "eval_steps": None,
        "lr_scheduler_type": "constant",
        "output_dir": "runs",
        "run_name": "a",
    }
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(keys))
    (tmp_path / "actors").mkdir()
    for name in ("launch.py", "actors/__init__.py"):  # the user's own, which no process of Zoray may import
        (tmp_path / name).write_text("raise SystemExit(99)\n")
    return tmp_path
