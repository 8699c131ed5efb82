"""Episodes: what `zoray init agent` learns, and a step with tools beside TRL's.

    python -m benchmarks.learning.episodes

For the step, both sides get SmolLM2-135M-Instruct with the chat template of Qwen2.5, which has tools. So small a model
calls none by itself. Both sample as usual, and each token is then replaced by that of a script: the episodes of a group
differ from their first words on, call the tool, and answer.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Any
from unittest.mock import patch

import torch
from transformers import AutoTokenizer, TrainerCallback

from benchmarks.support.commands import train_on_rewards, zoray
from benchmarks.support.common import FEW_STEPS, MODEL, seconds, sized
from benchmarks.support.episode_tools import ORDERS, brevity, find_order
from benchmarks.support.figures import Figure, paired, record
from launch.results.stored import open_run
from tests.support.local_run import LocalRun
from zoray.model.weights.generator import draw_tokens
from zoray.schema import RunConfig
from zoray.step.rollouts import player
from zoray.step.rollouts.tool_loop import ToolLoop
from zoray.system.cpus import physical_cores
from zoray.system.devices import keep_freed_memory

SEEDS = sized((0, 1), (0,))
PARTS = ("look-up", "trl")
PAIRS = sized(3, 1)
SAMPLES = 8
OPENINGS = ("Let me see.", "I will check.", "One moment.", "Sure.", "Checking now.", "Of course.", "Hold on.", "Well.")
ANSWERS = ("{}", "It is in {}.", "In {}.", "Your order is in {}.", "{} now.", "It has reached {}.", "Gone.", "Near {}.")
TURN_TOKENS = 64


def train(seed: int) -> tuple[float, float, float]:
    """Return the example's held-out reward before and after training, and the minutes of the whole command."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        zoray("init", "agent", folder=folder).check_returncode()
        started = perf_counter()
        train_on_rewards("run.yaml", "run_name=agent", f"seed={seed}", *FEW_STEPS, folder=folder)
        spent = perf_counter() - started
        first, *_, last = open_run("agent", str(folder / "runs"))[0].rows("evaluations")
    return 0 - first["loss"], 0 - last["loss"], spent / 60


def look_up() -> list[Figure]:
    """Train the example with each seed."""
    figures = []
    for seed in SEEDS:
        before, after, minutes = train(seed)
        figures.append(Figure(f"agent-{seed}", before=before, after=after, minutes=minutes))
    return figures


def script(tokenizer: Any, context: Sequence[int], row: int) -> list[int]:
    """Return the tokens of the turn that a row generates after a context."""
    question = tokenizer.decode(context).partition("Where is order ")[2]
    order = re.split(r"\D", question)[0]
    if "<tool_response>" in question:
        text = ANSWERS[row % SAMPLES].format(ORDERS[order])
    else:
        call = json.dumps({"name": find_order.__name__, "arguments": {"number": int(order)}})
        text = f"{OPENINGS[row % SAMPLES]}\n<tool_call>\n{call}\n</tool_call>"
    return list(tokenizer(text + tokenizer.eos_token)["input_ids"])


def our_step(run: LocalRun, steps: Any, played: set[tuple[int, ...]]) -> float:
    """Return the seconds of a step, and add its episodes to `played`."""
    scripts: dict[int, list[int]] = {}
    batches: list[ToolLoop] = []

    def begin_and_keep(*arguments: Any) -> ToolLoop:
        batches.append(ToolLoop(*arguments))
        return batches[-1]

    def scripted(logits: torch.Tensor, temperature: float, seeds: Sequence[int], position: int) -> Any:
        if position == 0:
            for row, context in batches[-1].contexts.items():
                scripts[context.seed] = script(run.task.tokenizer, context.tokens, row)
        _, logprobs = draw_tokens(logits, temperature, seeds, position)
        return torch.tensor([scripts[seed][position] for seed in seeds]), logprobs

    with patch.object(player, "ToolLoop", begin_and_keep), patch.object(player, "draw_tokens", scripted):
        spent = seconds(lambda: next(steps))
    played.update((*each.prompt, *each.tokens) for batch in batches for each in batch.episodes)
    return spent


def their_trainer(config: RunConfig, tokenizer: Any, played: set[tuple[int, ...]]) -> Any:
    """Return a `GRPOTrainer` with the run's model, adapter and batch, which adds its episodes to `played`."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import GRPOConfig, GRPOTrainer

    lora = config.trainable.lora
    arguments = GRPOConfig(
        output_dir=str(Path(config.task.train).parent / "trl"),
        max_steps=config.max_steps,
        per_device_train_batch_size=SAMPLES // 2,  # all are generated together; one backward pass would take 8 GB
        gradient_accumulation_steps=2 * config.batch_size,
        num_generations=SAMPLES,
        max_completion_length=3 * TURN_TOKENS,
        learning_rate=config.peak_rate,
        gradient_checkpointing=False,
        bf16=False,
        model_init_kwargs={"dtype": config.dtype},
        use_cpu=True,
        save_strategy="no",
        report_to="none",
    )
    rows = [{"prompt": [{"role": "user", "content": f"Where is order {order}?"}]} for order in ORDERS]
    trainer = GRPOTrainer(
        config.model,
        brevity,
        arguments,
        Dataset.from_list(rows),
        processing_class=tokenizer,
        peft_config=LoraConfig(r=lora.r, lora_alpha=lora.lora_alpha, target_modules="all-linear"),
        tools=[find_order],
    )
    generate = trainer.model.generate

    def scripted(input_ids: torch.Tensor, attention_mask: torch.Tensor, **settings: Any) -> Any:
        contexts = [ids[mask.bool()].tolist() for ids, mask in zip(input_ids, attention_mask, strict=True)]
        scripts = [script(tokenizer, context, row) for row, context in enumerate(contexts)]

        def force(tokens: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
            position = tokens.shape[1] - input_ids.shape[1]
            forced = torch.tensor([turn[min(position, len(turn) - 1)] for turn in scripts])
            return torch.full_like(logits, -torch.inf).scatter_(1, forced[:, None], 0.0)

        outputs = generate(input_ids=input_ids, attention_mask=attention_mask, logits_processor=[force], **settings)
        if "<tool_response>" in tokenizer.decode(contexts[0]):
            played.update((*context, *turn) for context, turn in zip(contexts, scripts, strict=True))
        return outputs

    trainer.model.generate = scripted
    return trainer


def trl(model: str, pairs: int) -> list[Figure]:
    """Time steps of both sides in turn, on all cores. The first of each is left out."""
    from trl.chat_template_utils import qwen2_5_chat_template

    torch.set_num_threads(physical_cores())
    torch.set_flush_denormal(True)  # denormal gradients would make the baseline slower than it has to be
    keep_freed_memory()
    ours: list[float] = []
    theirs: list[float] = []
    our_episodes: set[tuple[int, ...]] = set()
    their_episodes: set[tuple[int, ...]] = set()
    with TemporaryDirectory() as name:
        data = Path(name) / "orders.jsonl"
        data.write_text("".join(json.dumps({"prompt": f"Where is order {order}?"}) + "\n" for order in ORDERS))
        task = {
            "kind": "reward",
            "train": str(data),
            "tools": ["benchmarks.support.episode_tools:find_order"],
            "reward": "benchmarks.support.episode_tools:brevity",
            "chat_template": qwen2_5_chat_template,
            "max_new_tokens": TURN_TOKENS,
        }
        keys = {"model": model, "task": task, "optimizer": "adamw", "batch_size": len(ORDERS), "max_steps": 1 + pairs}
        run = LocalRun(RunConfig.model_validate(keys | {"learning_rate": 3e-4}))
        steps = run.steps()

        class InTurn(TrainerCallback):
            def on_step_begin(self, *_: Any, **__: Any) -> None:
                ours.append(our_step(run, steps, our_episodes))
                self.started = perf_counter()

            def on_step_end(self, *_: Any, **__: Any) -> None:
                theirs.append(perf_counter() - self.started)
                print(ours[-1], theirs[-1], flush=True)

        tokenizer = AutoTokenizer.from_pretrained(model, padding_side="left")
        tokenizer.chat_template = qwen2_5_chat_template
        trainer = their_trainer(run.config, tokenizer, their_episodes)
        trainer.add_callback(InTurn())
        trainer.train()
    assert our_episodes == their_episodes and len(our_episodes) == len(ORDERS) * SAMPLES
    tokens = sum(map(len, our_episodes)) // len(our_episodes)
    return [Figure("trl", **paired(ours[1:], theirs[1:]), episodes=len(our_episodes), tokens=tokens)]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    for part in parser.parse_args().parts:
        record(__file__, look_up() if part == "look-up" else trl(MODEL, PAIRS))


if __name__ == "__main__":
    main()
