"""Each of TRL's forms of data gives the tokens that TRL's trainers make of it."""

import json

import pytest
from tokenizers.processors import TemplateProcessing
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.support.paths import ROOT
from zoray.data.encoders import make_encoder
from zoray.data.source import find_files
from zoray.data.tokens import trained_mask
from zoray.run_file.load import load

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("adds_bos", [False, True])]

MODEL = str(ROOT / "tests" / "model")
TEMPLATE = (
    "{% for m in messages %}{{ '<|' + m.role + '|>' + m.content + eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
TRIPLES = [
    ("问：水在几度结冰？答：", "零度。", "一百度。"),  # noqa: RUF001
    ("names = text.", "split()", "splat()"),
    ("The sky is", " blue.", " green."),
    ("The sky is ", "blue.", "green."),
    ("Return the na", "me", "tion"),
    ("Two lines\n", "\nhere", "there<|endoftext|>"),
    ("a", "1", "0"),
    ("None", "NaN", " "),
]
FORMATTED = ("<|user|>Name a fruit.<|endoftext|><|assistant|>", "A pear.", "A brick.")


@pytest.fixture
def tokenizer(adds_bos, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.add_special_tokens({"bos_token": "<s>", "additional_special_tokens": ["<|user|>", "<|assistant|>"]})
    tokenizer.chat_template = TEMPLATE
    if adds_bos:
        bos = [("<s>", tokenizer.bos_token_id)]
        tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=bos)
    return tokenizer


def triples(conversational):
    if not conversational:
        return [*TRIPLES, FORMATTED]
    roles = ("user", "assistant", "assistant")
    return [
        [[{"role": role, "content": text.removesuffix("<|endoftext|>")}] for role, text in zip(roles, row, strict=True)]
        for row in TRIPLES
    ]


def ours(folder, rows, tokenizer, **task):
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    keys = {"model": MODEL, "task": {"train": "rows.jsonl", **task}, "optimizer": "adamw", "max_steps": 1}
    (folder / "run.yaml").write_text(json.dumps(keys))
    config = load(folder / "run.yaml")
    encoder = make_encoder(config, tokenizer)
    return list(encoder.encode(encoder.read(find_files(config.task.train), lambda warning: None)))


def trainer(name, folder, rows, tokenizer, **arguments):
    import trl
    from datasets import Dataset

    settings = getattr(trl, f"{name}Config")(str(folder), use_cpu=True, bf16=False, report_to="none")
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    data = Dataset.from_list(rows)
    kind = getattr(trl, f"{name}Trainer")
    return kind(model, args=settings, train_dataset=data, processing_class=tokenizer, **arguments)


@pytest.mark.parametrize("conversational", [False, True])
def test_prompts_and_completions(tmp_path, tokenizer, conversational):
    rows = [
        {"prompt": prompt, "completion": answer} for prompt, *answers in triples(conversational) for answer in answers
    ]
    expected = trainer("SFT", tmp_path, rows, tokenizer).train_dataset
    examples = ours(tmp_path, rows, tokenizer, accept=["empty_completions"])
    for row, example, theirs in zip(rows, examples, expected, strict=True):
        prompt = [] if conversational else tokenizer(row["prompt"].removesuffix(" "))["input_ids"]
        if theirs["input_ids"][: len(prompt)] != prompt:  # one of TRL's tokens spans both
            assert example["tokens"][: len(prompt)] == prompt and example["start"] == [len(prompt)]
            assert tokenizer.decode(example["tokens"]) == tokenizer.decode(theirs["input_ids"])
            continue
        assert example["tokens"] == theirs["input_ids"]
        assert trained_mask(len(example["tokens"]), example["start"]) == [label >= 0 for label in theirs["labels"]]


@pytest.mark.parametrize("column", ["text", "messages"])
def test_language_modeling(tmp_path, tokenizer, column):
    rows = [{column: prompt + answer} for prompt, _, answer in triples(column == "messages")]
    expected = trainer("SFT", tmp_path, rows, tokenizer).train_dataset["input_ids"]
    examples = ours(tmp_path, rows, tokenizer, accept=["empty_completions"])
    assert [example["tokens"] for example in examples] == list(expected)


@pytest.mark.parametrize("explicit", [True, False])
@pytest.mark.parametrize("conversational", [False, True])
def test_preferences(tmp_path, tokenizer, conversational, explicit):
    rows = [
        {"prompt": prompt, "chosen": chosen, "rejected": rejected}
        if explicit
        else {"chosen": prompt + chosen, "rejected": prompt + rejected}
        for prompt, chosen, rejected in triples(conversational)
    ]
    expected = trainer("DPO", tmp_path, rows, tokenizer).train_dataset
    for example, theirs in zip(ours(tmp_path, rows, tokenizer), expected, strict=True):
        prompt = theirs["prompt_ids"]
        chosen = prompt + theirs["chosen_ids"]
        rejected = prompt + theirs["rejected_ids"]
        assert example["tokens"] == chosen + rejected and example["length"] == [len(chosen), len(rejected)]
        start = example["start"][0]
        assert chosen[:start] == rejected[:start]
        if explicit or conversational:  # otherwise both cut within tokens that the answers share, which cancel out
            assert example["start"] == [len(prompt)] * 2


@pytest.mark.parametrize("conversational", [False, True])
def test_prompts_alone(tmp_path, tokenizer, conversational):
    prompts = [prompt for prompt, _, _ in triples(conversational)]
    rows = [{"prompt": prompt} for prompt in prompts]
    theirs = trainer("GRPO", tmp_path, rows, tokenizer, reward_funcs=lambda completions, **_: [0.0] * len(completions))
    examples = ours(tmp_path, rows, tokenizer, reward="zoray.rewards:exact", chat=False)
    assert [example["tokens"] for example in examples] == theirs._tokenize_prompts(prompts)[0]
