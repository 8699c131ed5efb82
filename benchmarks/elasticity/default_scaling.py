"""How a run of Llama-8B on L4s scales with no key but `replicas`: python -m benchmarks.elasticity.default_scaling DATA.

It plays the real coordinator on virtual time, with the passes and the delay that the run file gets by default. Each
commit must be that of an undisturbed run. The rows are GSM8K's, read by SmolLM2's tokenizer, and the run is as long as
an epoch of the whole data set. The time of a pass is Zoray's own estimate for an L4, and a round trip takes 1 ms.

- `even`: all passes take the time of the mean one.
- `rows`: each pass takes the time of its own rows, as the run's plan deals them.
- `default`: besides, a commit takes the time that `benchmarks.speed.host_time` assumes between two steps.
- `short`: the same in a run that is too short for a delay.
- `large`: the same with `per_pass_batch_size: 8` and `delay: 0`.

`more_passes` has what gives 16 GPUs more to do, as multiples of one GPU at the defaults: passes of one example, and a
delay of two steps.

`said` is what `zoray scale` prints, from the status of two replicas. The hour is that of the README's spot machines.
"""

from __future__ import annotations

import argparse
import re
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from actors.metrics.status import Progress
from benchmarks.support.common import MODEL, sized
from benchmarks.support.figures import Figure, record
from launch.runtime.speedup import Fleet, gain_lines
from tests.support.large_model import write_llama_8b
from tests.support.simulation.fleets import used_of_spot_hour
from tests.support.simulation.timed import TimedSimulation, Times
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig
from zoray.step.loading.pass_cost import pass_seconds
from zoray.step.loading.shapes import rough_shapes
from zoray.step.loading.step_cost import GPUS
from zoray.step.loading.task import load_task
from zoray.step.plan import pass_batches
from zoray.step.recipe import make_recipe

EPOCH = 468
"""Steps that read GSM8K's 7,473 training rows."""

COMMIT_SECONDS = 0.06
"""Assumed time between two steps of AdamW at 8B: the messages, their sum and the update."""

SCALED_FROM = 2
SCALED_TO = sized((3, 6, 8, 12, 16), (8, 16))
STEPS = sized(60, 4)
MORE_PASSES = ("single", "delay2")
HOURS = sized(("default", "short", "large"), ("large",))


class Case(NamedTuple):
    """A run, and the seconds of its passes and of a commit."""

    config: RunConfig
    times: Times
    commit: float

    def on(self, replicas: int, spare: int = 0) -> TimedSimulation:
        """Return its simulation on some machines."""
        return TimedSimulation(self.times, replicas, self.config.delay, self.commit, spare)

    def steps_per_second(self, replicas: int) -> float:
        """Return the run's speed on some machines."""
        return self.on(replicas).busy_for(STEPS) / fmean(map(sum, self.times))


def cases(data: Path, folder: Path) -> dict[str, Case]:
    """Return the cases, with a model that has Llama-8B's sizes and no weights."""
    keys = [f"task.train={data / 'gsm8k' / 'train.jsonl'}", "task.kind=causal_lm", "task.text_column=answer"]
    keys.append('task.prompt="Question: {question}\\nAnswer:"')
    tokenizer = load_tokenizer(RunFile(None, [f"model={MODEL}", *keys]).complete().model_keys)
    tokenizer.save_pretrained(folder)
    keys += [f"model={write_llama_8b(folder, folder)}", "gpus_per_replica=1", "accelerator_type=L4"]

    def case(*more: str) -> Case:
        config = RunFile(None, [*keys, *more]).complete()
        task = load_task(config, tokenizer)
        plan = make_recipe(config).plan
        shapes = rough_shapes(config.model_keys)
        assert shapes is not None

        def seconds(step: int, part: int) -> float:
            (batch,) = pass_batches(plan, task, config.seed, step, part)
            return pass_seconds(config, shapes, GPUS["L4"], int(batch["attention_mask"].sum()))

        times = [[seconds(step, part) for part in range(len(plan.passes))] for step in range(STEPS)]
        return Case(config, times, COMMIT_SECONDS)

    default = case(f"max_steps={EPOCH}")
    even = [[fmean(map(fmean, default.times))] * len(default.config.passes)]
    return {
        "even": default._replace(times=even, commit=0.0),
        "rows": default._replace(commit=0.0),
        "default": default,
        "short": case("max_steps=200"),
        "large": case(f"max_steps={EPOCH}", "per_pass_batch_size=8", "delay=0"),
        "single": case(f"max_steps={EPOCH}", "per_pass_batch_size=1"),
        "delay2": case(f"max_steps={EPOCH}", "delay=2"),
    }


def said(config: RunConfig, progress: Progress, replicas: int) -> float:
    """Return the figure that `zoray scale` prints."""
    first, *_ = gain_lines(Fleet(config, SCALED_FROM), Fleet(config, replicas), progress, "--grow")
    (figure,) = re.findall(r"([\d.]+) times", first)
    return float(figure)


def scaling(name: str, case: Case) -> Figure:
    """Return the speeds as multiples of one GPU's, and the largest error of `zoray scale`."""
    one = case.on(1).busy_for(STEPS)
    few = case.on(SCALED_FROM)
    before = few.busy_for(STEPS)
    progress = replace(few.shown, max_steps=case.config.max_steps)
    after = {replicas: case.on(replicas).busy_for(STEPS) for replicas in SCALED_TO}
    errors = {replicas: said(case.config, progress, replicas) * before / after[replicas] - 1 for replicas in after}
    print(f"{name}: errors of scale by replicas: {errors}", flush=True)
    return Figure(
        name,
        passes=len(case.config.passes),
        delay=case.config.delay,
        pass_seconds=few.pass_seconds,
        gpus8=after[8] / one,
        gpus16=after[16] / one,
        error=max(map(abs, errors.values())),
    )


def speeds(runs: dict[str, Case]) -> Iterator[Figure]:
    """Yield each case's scaling."""
    return (scaling(name, case) for name, case in runs.items() if name not in MORE_PASSES)


def more_passes(runs: dict[str, Case]) -> Iterator[Figure]:
    """Yield the speeds of one GPU and of 16 with other keys."""
    one = runs["default"].steps_per_second(1)
    for name in MORE_PASSES:
        yield Figure(name, gpus1=runs[name].steps_per_second(1) / one, gpus16=runs[name].steps_per_second(16) / one)


def hours(runs: dict[str, Case]) -> Iterator[Figure]:
    """Yield the share of the hour's machine time in committed passes."""
    for name in HOURS:
        world = runs[name].on(5, spare=1)
        used = used_of_spot_hour(world)
        yield Figure(f"hour-{name}", used=used, steps=world.acknowledged, differing=len(world.spoiled))


def main() -> None:
    """Measure, and record the figures."""
    parts = {part.__name__: part for part in (speeds, more_passes, hours)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--trial", action="store_true", help="only print the figures")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        runs = cases(args.data, Path(folder))
    for name in args.parts:
        record(__file__, parts[name](runs), is_trial=args.trial)


if __name__ == "__main__":
    main()
