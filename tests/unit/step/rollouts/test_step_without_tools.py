"""An environment that offers no tools gets each turn in `step`."""

import copy

import pytest

from tests.support.episodes import CHAT_TOKENIZER, TEMPLATE, call, play, replies
from tests.support.prompts import opened

pytestmark = pytest.mark.slow


def test_a_turn_that_the_tokenizer_parses_as_a_call_reaches_step(tmp_path):
    (tmp_path / "parrot.py").write_text(
        "class Parrot:\n"
        "    def reset(self): pass\n"
        "    def step(self, text): return text\n"
        "    def get_reward(self): return 0\n"
    )
    tokenizer = copy.deepcopy(CHAT_TOKENIZER)
    calls = {"open": "<tool_call>", "close": "</tool_call>", "repeats": True, "content": "json"}
    fields = {"tool_calls": calls | {"transform": {"function": "{content}"}}, "content": {"close": "<|end|>"}}
    tokenizer.response_template = {"defaults": {"role": "assistant"}, "start_anchor": "<|assistant|>", "fields": fields}
    keys = {"kind": "reward", "chat_template": TEMPLATE, "max_length": 2048, "max_turns": 2}
    keys |= {"environment": "parrot:Parrot", "functions_dir": str(tmp_path)}
    _, task = opened(tmp_path, [{"prompt": "Go."}], keys, tokenizer, optimizer="adamw", method=None)
    (episode,), _ = play(task, [call("guess", number=5), "Done."])
    assert replies(episode) == [call("guess", number=5)] and not episode.sums.tool_errors
