"""What the data have already is not added again."""

import json
from functools import cache
from types import SimpleNamespace

import pytest
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer, T5Config

from launch.serving.generation import Prompts
from launch.serving.request import Request
from tests.support.chat_templates import TEMPLATES
from tests.support.configs import inheriting
from tests.support.paths import ROOT
from zoray.data.chat.messages import prompt_chat
from zoray.data.chat.template import ChatTemplate
from zoray.errors import DataError
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.step.loading.task import load_task

MODEL = str(ROOT / "tests" / "model")
CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
WITH_DEFAULT_SYSTEM = "{% if messages[0].role != 'system' %}<|im_start|>system\nHelp.<|im_end|>\n{% endif %}" + CHATML
INSTRUCTIONS = (
    "{% for m in messages %}{% if m.role == 'user' %}{{ bos_token }}[INST] {{ m.content }} [/INST]"
    "{% elif m.role == 'system' %}[INST] {{ m.content }}"
    "{% else %} {{ m.content }} {{ eos_token }}{% endif %}{% endfor %}"
)


def asked(text, before=""):
    return f"{before}<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\n"


def user(text):
    return {"role": "user", "content": text}


@cache
def make_tokenizer(frame="$A", template=CHATML):
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    markers = ["<|im_start|>", "<|im_end|>"]
    tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": "</s>", "additional_special_tokens": markers})
    tokenizer.chat_template = template
    special = [(token, tokenizer.convert_tokens_to_ids(token)) for token in ("<s>", "</s>")]
    pair = f"{frame} $B:1 </s>:1"
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single=frame, pair=pair, special_tokens=special)
    return tokenizer


def make_config(task, traits=(), model=MODEL):
    keys = {"model": model, "max_steps": 1, "task": {"train": "t", "max_length": 200, **task}}
    return RunConfig.model_validate(keys | inheriting(*traits))


def opened(folder, row, task, traits=(), frame="$A", model=MODEL):
    (folder / "rows.jsonl").write_text(json.dumps(row))
    return load_task(make_config({**task, "train": str(folder / "rows.jsonl")}, traits, model), make_tokenizer(frame))


def read(*arguments, **keywords):
    task = opened(*arguments, **keywords)
    return task.tokenizer.decode(task.batch([0])["input_ids"][0])


COMPLETION = {"kind": "causal_lm", "prompt": "{prompt}", "text_column": "completion"}
CHAT = {**COMPLETION, "chat": True}
PAIRS = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
REWARD = {"kind": "reward", "reward": "tests.support.reward_functions:same"}
GENERATION = {"kind": "generation", "prompt": "{prompt}"}
HEAD = {"kind": "classification", "labels": ["a", "b"]}
BEGUN = asked("Day?") + "It is:"
BRIEF = "<|im_start|>system\nBe brief.<|im_end|>\n"

CASES = {
    "a space before a completion": (COMPLETION, {"prompt": "a.", "completion": "b"}, "$A", "a.b</s>"),
    "a space before a preference": (PAIRS, {"prompt": "a.", "chosen": "b", "rejected": "c"}, "$A", "a.b</s>"),
    "a space after a formatted cell": (
        {**COMPLETION, "prompt": "{q}"},
        {"q": BEGUN, "completion": "b"},
        "$A",
        f"{BEGUN}b</s>",
    ),
    "the template, for a reward": (REWARD, {"prompt": BEGUN}, "$A", BEGUN),
    "the template and BOS, for a reward": (REWARD, {"prompt": f"<s>{BEGUN}"}, "<s> $A", f"<s>{BEGUN}"),
    "the template, within a message": (REWARD, {"prompt": [user(BEGUN)]}, "$A", BEGUN),
    "the template, for a completion": (CHAT, {"prompt": BEGUN, "completion": "b"}, "$A", f"{BEGUN}b</s>"),
    "the template, for a preference": (
        {**PAIRS, "chat": True},
        {"prompt": BEGUN, "chosen": "b", "rejected": "c"},
        "$A",
        f"{BEGUN}b</s>",
    ),
    "the system prompt of a formatted text": (
        REWARD,
        {"prompt": BRIEF + BEGUN, "system": "Be brief."},
        "$A",
        BRIEF + BEGUN,
    ),
    "the system prompt of a plain text": (
        REWARD,
        {"prompt": "Be brief.\n\nDay?", "system": "Be brief."},
        "$A",
        asked("Be brief.\n\nDay?"),
    ),
    "EOS after a document": ({"kind": "causal_lm"}, {"text": "a b</s>\n"}, "$A", "a b</s>\n"),
    "the tokenizer's EOS": ({"kind": "causal_lm"}, {"text": "a b</s>\n"}, "$A </s>", "a b</s>\n"),
    "a stop after EOS": (GENERATION, {"prompt": "a", "answer": "b</s>"}, "$A", "a b\n"),
    "a classifier's frame": (HEAD, {"text": "<s>a</s>", "label": "a"}, "<s> $A </s>", "<s>a</s>"),
    "that of a pair": (
        {**HEAD, "text_pair_column": "second"},
        {"text": "<s>a</s>", "second": "b</s>", "label": "a"},
        "<s> $A </s>",
        "<s>a</s>b</s>",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_it_is_not_added_again(tmp_path, name):
    task, row, frame, expected = CASES[name]
    assert read(tmp_path, row, task, frame=frame) == expected


def test_a_stored_run_keeps_the_space_before_its_answers(tmp_path):
    assert read(tmp_path, {"prompt": "a.", "completion": "b"}, COMPLETION, [Trait.SPACED_ANSWERS]) == "a. b</s>"


def test_a_stored_run_keeps_its_second_bos(tmp_path):
    row = {"prompt": "<s>a.", "completion": "b"}
    new, stored = (read(tmp_path, row, COMPLETION, traits, "<s> $A") for traits in ([], [Trait.DOUBLE_BOS]))
    assert (new.count("<s>"), stored.count("<s>")) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "row", "text"),
    [
        ({**COMPLETION, "prompt": "{prompt} Answer:"}, {"prompt": "a", "completion": "b"}, "a Answer: b</s>"),
        ({**COMPLETION, "prompt": "{q}"}, {"q": "a", "completion": "b"}, "a b</s>"),
        ({**PAIRS, "answer": "label"}, {"prompt": "a", "chosen": "b", "rejected": "c", "label": 0}, "a b"),
        (GENERATION, {"prompt": "a", "answer": "b"}, "a b\n"),
        (REWARD, {"prompt": f"Explain this: {BEGUN}"}, asked(f"Explain this: {BEGUN}")),
        (REWARD, {"prompt": "<|im_start|> is what?"}, asked("<|im_start|> is what?")),
        (REWARD, {"prompt": "Be brief. Why?", "system": "Be brief."}, asked("Be brief. Why?", BRIEF)),
    ],
)
def test_what_the_data_lack_is_still_added(tmp_path, task, row, text):
    assert read(tmp_path, row, task) == text


def test_implicit_prompts_that_are_formatted_stay_as_they_are(tmp_path):
    row = {"chosen": f"{BEGUN}b", "rejected": f"{BEGUN}c"}
    assert read(tmp_path, row, {**PAIRS, "prompt": None, "chat": True}) == f"{BEGUN}b</s>"


def test_a_formatted_prompt_of_a_reward_stops_where_its_template_ends_a_turn(tmp_path):
    task = opened(tmp_path, {"prompt": BEGUN}, REWARD)
    assert task.tokenizer.convert_tokens_to_ids("<|im_end|>") in task.objective.generator.end_tokens


def test_a_system_prompt_that_a_formatted_text_lacks_is_not_lost(tmp_path):
    row = {"prompt": BEGUN, "completion": "b", "system": "Be brief."}
    with pytest.raises(DataError, match=r"(?s)row 1.*chat: false"):
        read(tmp_path, row, CHAT)
    assert read(tmp_path, row, {**CHAT, "chat": False}) == f"{BEGUN}b</s>"


def test_an_encoder_decoder_is_trained_and_served_alike(tmp_path):
    model = str(tmp_path / "t5")
    T5Config(architectures=["T5ForConditionalGeneration"]).save_pretrained(model)
    task = opened(tmp_path, {"prompt": "a</s>", "completion": "b</s>"}, COMPLETION, (), "$A </s>", model)
    batch = task.batch([0])
    assert task.tokenizer.batch_decode([batch["input_ids"][0], batch["labels"][0]]) == ["a</s>", "b</s>"]
    assert served(make_config(COMPLETION, model=model), "$A </s>", prompt="a</s>") == "a</s>"


def served(config, frame, **request):
    tokenizer = make_tokenizer(frame)
    network = SimpleNamespace(vocabulary=len(tokenizer), context=512)
    engine = SimpleNamespace(tokenizer=tokenizer, network=network, room_after=lambda _: 1)
    (prompt,) = Prompts(engine, config, {}).of(Request(**request))
    return tokenizer.decode(prompt.tokens)


@pytest.mark.parametrize(
    ("request_keys", "text"),
    [
        ({"prompt": "<s>a"}, "<s>a"),
        ({"prompt": "a"}, "<s>a"),
        ({"messages": [user(BEGUN)]}, f"<s>{BEGUN}"),
        ({"messages": [user("Day?")]}, asked("Day?")),
    ],
)
def test_a_request_gets_the_tokens_of_training(request_keys, text):
    assert served(make_config(COMPLETION), "<s> $A </s>", **request_keys) == text


@pytest.mark.slow
@pytest.mark.parametrize("source", [CHATML, WITH_DEFAULT_SYSTEM, INSTRUCTIONS, *TEMPLATES.values()])
def test_each_template_knows_its_own_texts(source):
    tokenizer = make_tokenizer(template=source.replace("{{ strftime_now", "Date: {{ strftime_now"))
    template = ChatTemplate(tokenizer, "model")
    for messages in ([user("Day?")], [user("Day?"), {"role": "assistant", "content": "Monday."}, user("Time?")]):
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        for formatted in (text, text + "It is", template.prompt(prompt_chat(messages, {}, ""))):
            assert template.has_formatted(formatted), formatted
    for text in ("", "Day?", "Summarize:\nuser: Day?\nassistant: Monday.", "What are [INST] and [/INST]?"):
        assert not template.has_formatted(text)
