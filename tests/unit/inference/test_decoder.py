"""Whenever rows join, leave or lose their place, each gets the completion that transformers gives it alone."""

import random

import pytest
import torch
import transformers

from tests.support.paths import MODEL
from tests.support.tiny_models import make_model, make_tokenizer
from zoray.inference import packed_decoder
from zoray.inference.decoder import Decoder
from zoray.inference.generation import Detokenizer, Generation, Sampling
from zoray.inference.network import Network

pytestmark = pytest.mark.slow

CONTEXT = 256
TOKENIZER = make_tokenizer()
SHARP = {"initializer_range": 0.3, "max_position_embeddings": CONTEXT}
RECURRENT = {"vocab_size": 128, "hidden_size": 32, "num_hidden_layers": 2, "eos_token_id": 0, "initializer_range": 0.3}


def model_of(kind, folder):
    torch.manual_seed(0)
    if kind == "mamba":
        return transformers.MambaForCausalLM(transformers.MambaConfig(**RECURRENT)).eval()
    if kind == "rwkv":  # its rows disturb each other
        return transformers.RwkvForCausalLM(transformers.RwkvConfig(**RECURRENT, rescale_every=0)).eval()
    if kind == "t5":
        return transformers.AutoModelForSeq2SeqLM.from_pretrained(make_model(kind, folder, initializer_factor=3.0))
    sizes = SHARP | ({"sliding_window": 48} if kind == "mistral" else {})
    return transformers.AutoModelForCausalLM.from_pretrained(make_model(kind, folder, **sizes))


def decoder_of(model):
    return Decoder(Network(model, CONTEXT, [6, 7, 8, 9]), 1, {}, needs_transformers=False)


def generation(prompt, most, **sampling):
    return Generation(prompt, most, {0}, Detokenizer(TOKENIZER, [], []), Sampling(**sampling))


def tokens(count, seed):
    return random.Random(seed).choices(range(6, 128), k=count)


def alone(model, prompt, most):
    settings = {"max_new_tokens": most, "do_sample": False, "eos_token_id": 0, "pad_token_id": 1}
    output = model.generate(torch.tensor([prompt]), **settings)[0].tolist()
    return output[1 if model.config.is_encoder_decoder else len(prompt) :]


def finish(decoder, generations=()):
    for one in generations:
        decoder.add(one)
    while decoder.generations:
        decoder.step()


def counted_tokens(model):
    counts = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: counts.append(inputs[0].numel()))
    return counts


@pytest.mark.parametrize("kind", ["llama", "gpt2", "mistral", "t5", "mamba", "rwkv"])
def test_rows_that_join_at_any_time_get_their_own_completions(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(packed_decoder, "_CPU_PROMPT_TOKENS", 24)
    monkeypatch.setattr(packed_decoder, "_LEAST_ROOM", 8)
    model = model_of(kind, tmp_path)
    decoder = decoder_of(model)
    sizes = [(0, 1, 40), (20, 3, 45), (20, 9, 1), (20, 0, 30), (20, 0, 30), (12, 50, 20), (0, 5, 35)]
    waiting = [generation(tokens(shared, 0) + tokens(own, most), most) for shared, own, most in sizes]
    for start in range(0, len(waiting), 3):
        for one in waiting[start : start + 3]:
            decoder.add(one)
        decoder.step(lambda: True)
    while decoder.generations:
        decoder.step(lambda: False)
    assert [one.tokens for one in waiting] == [alone(model, one.prompt, one.max_tokens) for one in waiting]
    assert [one.ending for one in waiting] == ["length" if one.tokens[-1] else "stop" for one in waiting]
    assert len({token for one in waiting for token in one.tokens}) > 5


def test_a_shared_prefix_is_read_once_also_for_later_rows(tmp_path):
    model = model_of("llama", tmp_path)
    decoder = decoder_of(model)
    counts = counted_tokens(model)
    rows = [generation([*tokens(100, 0), own, own], 1) for own in range(6, 16)]
    finish(decoder, rows[:8])
    finish(decoder, rows[8:])
    assert sum(counts) == 100 + 2 * len(rows)
    assert [row.tokens for row in rows] == [alone(model, row.prompt, 1) for row in rows]


def test_rows_wait_or_lose_their_place_when_memory_is_short(tmp_path, monkeypatch):
    model = model_of("llama", tmp_path)
    token_bytes = 2 * 2 * 2 * 8 * 4
    monkeypatch.setattr(packed_decoder, "free_bytes", lambda _: 6 * 260 * token_bytes)
    decoder = decoder_of(model)
    counts = counted_tokens(model)
    rows = [Generation(tokens(10, seed), 150, (), Detokenizer(TOKENIZER, [], [])) for seed in range(3)]
    finish(decoder, rows)
    assert sum(counts) > 3 * 160, "a row was read again"
    monkeypatch.undo()
    again = [Generation(row.prompt, 150, (), Detokenizer(TOKENIZER, [], [])) for row in rows]
    finish(decoder_of(model), again)
    assert [row.tokens for row in rows] == [row.tokens for row in again]


@pytest.mark.parametrize("kind", ["llama", "t5"])
def test_a_short_row_passes_a_long_one(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(packed_decoder, "_CPU_PROMPT_TOKENS", 16)
    decoder = decoder_of(model_of(kind, tmp_path))
    long, short = (Generation(tokens(size, 1), size, (), Detokenizer(TOKENIZER, [], [])) for size in (120, 3))
    decoder.add(long)
    decoder.step(lambda: True)
    decoder.add(short)
    while short.ending is None:
        decoder.step(lambda: False)
    assert len(long.tokens) < 40


def test_a_sample_depends_on_its_seed_and_not_on_its_batch(tmp_path):
    decoder = decoder_of(model_of("llama", tmp_path))
    together, apart = ([generation(tokens(5, 0), 12, temperature=2.0, seed=seed) for seed in (1, 2)] for _ in range(2))
    finish(decoder, together)
    for one in apart:
        finish(decoder, [one])
    assert [one.tokens for one in together] == [one.tokens for one in apart] != [apart[0].tokens] * 2


def test_top_p_keeps_the_fewest_tokens_that_reach_it():
    logits = torch.tensor([0.15, 0.5, 0.05, 0.3]).log()
    for top_p, kept in ((0.0, {1}), (0.6, {1, 3}), (0.9, {0, 1, 3}), (1.0, {0, 1, 2, 3})):
        assert {Sampling(1.0, top_p, seed).draw(logits, 0) for seed in range(200)} == kept


def test_a_row_whose_outputs_are_not_finite_costs_no_other(tmp_path):
    model = model_of("llama", tmp_path)
    model.get_input_embeddings().weight = torch.nn.Parameter(model.get_input_embeddings().weight.clone())
    model.get_input_embeddings().weight.data[5] = torch.nan
    decoder = decoder_of(model)
    bad, good = generation([*tokens(30, 0), 5], 5), generation(tokens(4, 1), 5)
    finish(decoder, [bad, good])
    assert bad.ending == "error" and good.tokens == alone(model, good.prompt, 5)


def test_a_long_text_comes_whole_in_pieces():
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    text = "Return the number of 日本 items, or None. " * 30
    pieces = Detokenizer(tokenizer, [], ["None!"])
    assert "".join(map(pieces.add, tokenizer(text, add_special_tokens=False)["input_ids"])) + pieces.rest() == text
