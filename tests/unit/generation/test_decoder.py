"""Whenever rows join, leave or lose their place, each gets the completion that transformers gives it alone."""

import random

import pytest
import torch
import transformers
from torch.utils.flop_counter import FlopCounterMode

from tests.support.paths import MODEL
from tests.support.tiny_models import make_model, make_tokenizer
from zoray.generation import decoder as limits
from zoray.generation.completion import Generation, Sampling
from zoray.generation.decoder import Decoder
from zoray.generation.sampler import Draws, draw
from zoray.generation.text import Detokenizer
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
    ids = torch.tensor([prompt])
    output = model.generate(ids, attention_mask=torch.ones_like(ids), **settings)[0].tolist()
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


@pytest.mark.every(2)
@pytest.mark.parametrize("kind", ["llama", "gpt2", "mistral", "t5", "mamba", "rwkv"])
def test_rows_that_join_at_any_time_get_their_own_completions(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "_ON_CPU", limits.Limits(64, 24))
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
    monkeypatch.setattr(limits, "free_bytes", lambda _: 3 * 6 * 64 * token_bytes)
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
    monkeypatch.setattr(limits, "_ON_CPU", limits.Limits(64, 16))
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
        rows = [generation([], 1, temperature=1.0, top_p=top_p, seed=seed) for seed in range(200)]
        assert set(draw(logits.expand(200, -1), Draws.of(rows)).tokens.tolist()) == kept


def test_each_row_draws_by_its_own_settings():
    logits = torch.tensor([0.15, 0.5, 0.05, 0.3]).log()
    settings = [{}, {"temperature": 1.0}, {"temperature": 0.5}, {"temperature": 1.0, "top_p": 0.6}]
    rows = [generation([], 1, seed=seed, **own) for own in settings for seed in range(2000)]
    drawn = draw(logits.expand(len(rows), -1), Draws.of(rows))
    expected = [[0, 1, 0, 0], logits.exp().tolist(), (2 * logits).softmax(0).tolist(), [0, 0.625, 0, 0.375]]
    for tokens, logprobs, shares in zip(*(part.view(4, -1) for part in drawn), expected, strict=True):
        assert (tokens.bincount(minlength=4) / 2000).tolist() == pytest.approx(shares, abs=0.04)
        assert logprobs.exp().tolist() == pytest.approx([shares[token] for token in tokens], abs=1e-5)


def test_a_row_whose_outputs_are_not_finite_costs_no_other(tmp_path):
    model = model_of("llama", tmp_path)
    model.get_input_embeddings().weight = torch.nn.Parameter(model.get_input_embeddings().weight.clone())
    model.get_input_embeddings().weight.data[5] = torch.nan
    decoder = decoder_of(model)
    bad = generation([*tokens(30, 0), 5, 6], 5)
    good = [generation(tokens(4, 0) + tokens(3, seed), 5) for seed in range(1, 5)]  # they read the bad row's page
    finish(decoder, [bad, *good])
    assert bad.ending == "error" and [row.tokens for row in good] == [alone(model, row.prompt, 5) for row in good]


@pytest.mark.every(2)
@pytest.mark.parametrize("seed", range(4))
def test_rows_with_any_shared_prefixes_get_their_own_completions(seed, tmp_path, monkeypatch):
    """Prefixes end inside pages and at their borders, and a row is canceled before others have read its prefix."""
    rng = random.Random(seed)
    monkeypatch.setattr(limits, "_ON_CPU", limits.Limits(rng.choice([4, 16]), rng.choice([40, 256])))
    model = model_of("llama", tmp_path)
    decoder = decoder_of(model)
    rows = []
    for _ in range(24):
        other = rng.choice(rows) if rows else generation(tokens(130, seed), 0)
        start = [*other.prompt, *other.tokens][: rng.choice([0, 5, 63, 64, 65, 128, 170])]
        rows.append(generation(start + tokens(rng.choice([0, 1, 9]) or not start, len(rows)), rng.choice([1, 9, 70])))
        decoder.add(rows[-1])
        for _ in range(rng.choice([0, 0, 1, 5])):
            decoder.step()
        if rng.random() < 0.15:
            rows[-1].end("canceled")
    finish(decoder)
    whole = [row for row in rows if row.ending != "canceled"]
    assert [row.tokens for row in whole] == [alone(model, row.prompt, row.max_tokens) for row in whole]


def test_the_work_of_a_token_is_in_proportion_to_its_rows(tmp_path):
    def operations(prompts):
        decoder = decoder_of(model)
        for row in range(4 * prompts):
            decoder.add(Generation([6 + row // 4] * 6, 9, (), Detokenizer(TOKENIZER, [], [])))
        decoder.step()
        with FlopCounterMode(display=False) as counter:
            decoder.step()
        return counter.get_total_flops()

    model = model_of("llama", tmp_path)
    assert 7 * operations(2) < operations(16) <= 8 * operations(2)


def test_a_long_text_comes_whole_in_pieces():
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    text = "Return the number of 日本 items, or None. " * 30
    pieces = Detokenizer(tokenizer, [], ["None!"])
    assert "".join(map(pieces.add, tokenizer(text, add_special_tokens=False)["input_ids"])) + pieces.rest() == text
