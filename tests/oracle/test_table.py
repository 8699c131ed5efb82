"""Every entry of the table of differences is compared with TRL, unless no scripted batch can show it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.oracle.sides import of_trl, of_zoray
from tests.oracle.verdict import judge
from zoray.errors import ZorayError
from zoray.run_file.differences import DIFFERENCES

OUT_OF_REACH = {
    "eval_loss": "It is a mean over an evaluation, and no batch has it.",
    "greedy_evaluation": "Generation is scripted.",
    "vllm_ratio": "It needs vLLM on both sides.",
}


@pytest.mark.slow
def test_every_entry_is_used_by_a_comparison():
    sources = "".join(path.read_text() for path in Path(__file__).parent.glob("*.py"))
    assert not [difference.name for difference in DIFFERENCES if f'"{difference.name}"' not in sources]
    assert OUT_OF_REACH.keys() <= {difference.name for difference in DIFFERENCES}


@pytest.mark.slow
def test_a_context_follows_the_prompt(model_of, tmp_path):
    model = model_of("qwen2_5")
    row = {"prompt": "Who?", "context": "It was Ann.", "completion": " Ann."}
    config, (ours,) = of_zoray(model, [row], "jsonl", tmp_path, 64)
    plain, joined = of_trl(model, [row, row | {"prompt": "Who?\n\nIt was Ann."}], tmp_path)
    assert judge(config, ours, plain, {"context_columns": lambda _: joined}).differences


@pytest.mark.slow
def test_tokens_in_the_data_are_not_read(model_of, tmp_path):
    model = model_of("qwen2_5")
    row = {"prompt": "Who?", "completion": " Ann."}
    tokens = {"input_ids": [5, 6, 7], "labels": [-100, 6, 7]}
    config, (ours,) = of_zoray(model, [row | tokens], "jsonl", tmp_path, 64)
    (theirs,) = of_trl(model, [row | tokens], tmp_path)
    assert theirs[0].ids == (5, 6, 7)
    judge(config, ours, theirs, {"tokenized_rows": lambda _: of_trl(model, [row], tmp_path)[0]})
    (tmp_path / "alone").mkdir()
    with pytest.raises(ZorayError):
        of_zoray(model, [tokens], "jsonl", tmp_path / "alone", 64)
