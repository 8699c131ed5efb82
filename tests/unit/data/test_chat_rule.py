"""A chat is trained as it will be generated: by plain `transformers`, by an export, and by `zoray serve`."""

import json
import random
import re
from datetime import datetime
from itertools import count, groupby
from types import SimpleNamespace

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig, PreTrainedTokenizerFast

from launch.results.export import export
from launch.serving.request import RequestError, parse
from launch.serving.served import Served
from tests.support.chat_templates import CALLS, CONTENT, SWITCH, SYSTEM, TEMPLATES, TOKENS, template, when
from tests.support.paths import MODEL
from tests.support.run_builder import build_run
from zoray.config import load
from zoray.data.chat.messages import prompt_chat
from zoray.data.encoders import make_encoder
from zoray.data.tokens import trained_mask
from zoray.errors import ConfigError, DataError, ModelError
from zoray.generation.completion import Sampling
from zoray.run_file.load import dump
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

TOKENIZER = AutoTokenizer.from_pretrained(MODEL)
TOKENIZER.add_tokens(TOKENS, special_tokens=True)

WORD = re.compile(r"e\d+x")
QUESTION = {"role": "user", "content": "Day?"}
CALL = {"type": "function", "function": {"name": "day", "arguments": {}}}


def answer(text="Monday.", **keys):
    return {"role": "assistant", "content": text, **keys}


def encoder_of(source, tokenizer=TOKENIZER, model=MODEL, **keys):
    task = keys or {"kind": "causal_lm", "text_column": "messages"}
    task |= {"train": "unread", "max_length": 4096, "chat_template": source}
    return make_encoder(RunConfig.model_validate({"model": str(model), "max_steps": 1, "task": task}), tokenizer)


def trained_turns(encoder, row):
    """Yield the tokens before each run of labels, the labels, and whether they are the first of their example."""
    for example in encoder.encode(iter([(row, "row 7")])):
        tokens = example["tokens"]
        start = 0
        for trained, run in groupby(trained_mask(len(tokens), example["start"])):
            end = start + len(list(run))
            if trained:
                yield tokens[:start], tokens[start:end], start == example["start"][0]
            start = end


def labels_of(source, messages, **keys):
    turns = trained_turns(encoder_of(source, **keys), {"messages": messages})
    return [TOKENIZER.decode(labels) for _, labels, _ in turns]


def random_row(rng):
    """Return a row in which no word occurs twice, and whether each of its messages is generated with thinking on."""
    numbers = count()

    def word():
        return f"e{next(numbers)}x"

    def text():
        return rng.choice(["{} {}."] * 6 + [" {} {}\n", "\n{}\n\n{} ", '{} "é" {{0}} {}', "{} /brief {}"]).format(
            word(), word()
        )

    has_tools = rng.random() < 0.4
    messages = [{"role": "system", "content": text()}] * rng.randrange(2)
    modes = [False] * len(messages)
    for _ in range(rng.randint(1, 3)):
        exchange = [{"role": "user", "content": text()}]
        for _ in range(rng.randrange(3) * has_tools):
            functions = [{"name": word(), "arguments": {"a": word()}} for _ in range(rng.randint(1, 2))]
            calls = [{"type": "function", "function": function} for function in functions]
            exchange += [answer(rng.choice(["", text()]), tool_calls=calls), {"role": "tool", "content": text()}]
        exchange.append(answer(text()))
        for message in exchange[1::2]:
            message["weight"] = int(rng.random() < 0.8)
            if rng.random() < 0.3:
                message["reasoning_content"] = text()
        messages += exchange
        modes += [any("reasoning_content" in message for message in exchange)] * len(exchange)
    messages[-1]["weight"] = 1
    messages += [{"role": "user", "content": text()}] * (rng.random() < 0.2)
    tools = [{"type": "function", "function": {"name": word()}}] if has_tools else None
    return {"messages": messages, "tools": tools}, modes


@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 100), marks=pytest.mark.release)])
@pytest.mark.parametrize("name", TEMPLATES)
def test_each_turn_follows_its_prompt_and_stops_and_has_only_its_own_words(name, seeds, monkeypatch):
    clock = SimpleNamespace(now=lambda: datetime(2024, 7, 26))
    encoder = encoder_of(TEMPLATES[name])
    stops = encoder.template.stop_tokens
    for seed in seeds:
        row, modes = random_row(random.Random(f"{name} {seed}"))
        messages = row["messages"]
        trained = [index for index, message in enumerate(messages) if message.get("weight")]
        for index, (before, labels, is_first) in zip(trained, trained_turns(encoder, row), strict=True):
            options = {"chat_template": TEMPLATES[name], "tools": row["tools"], "enable_thinking": modes[index]}
            with monkeypatch.context() as patch:
                patch.setattr("transformers.utils.chat_template_utils.datetime", clock)
                prompt = TOKENIZER.apply_chat_template(messages[:index], add_generation_prompt=True, **options)
            assert TOKENIZER.decode(before) == TOKENIZER.decode(prompt["input_ids"]), seed
            # An earlier answer keeps the tokens that it was generated with, where its text would merge with its prompt.
            compared = 0 if is_first or not name.startswith("ends the prompt") else -3
            assert before[compared:] == prompt["input_ids"][compared:], seed
            assert labels[-1] in stops and set(labels[:-1]).isdisjoint(stops), seed
            text = TOKENIZER.decode(labels)
            assert sorted(WORD.findall(text)) == sorted(WORD.findall(str(messages[index]))), seed
            assert "<|user|>" not in text and "<|system|>" not in text, seed


INLINE = answer("<think>Hm.</think>Monday.")


@pytest.mark.parametrize(
    ("name", "message", "labels"),
    [
        ("opens a thought, and strips it", INLINE, "Hm.</think>Monday.<|end|>"),
        ("opens a thought, and strips it", answer(), "\n</think>\n\nMonday.<|end|>"),
        ("opens a thought", INLINE, "Hm.</think>Monday.<|end|>"),
        ("strips all reasoning", INLINE, "<think>Hm.</think>Monday.<|end|>"),
        ("and in the last turn", INLINE, "<think>Hm.</think>Monday.<|end|>"),
        ("closes the thought in the prompt", answer("<think>\n</think>Monday."), "Monday.<|end|>"),
        ("has channels", INLINE, "inner Hm.<|end|><|assistant|>Monday.<|stop|>"),
        ("trims", answer("Monday.<|end|>"), "Monday.<|end|>"),
        ("plain", answer([{"text": "end", "train": False}]), "<|end|>"),
        (
            "puts a result into the call's turn",
            answer("Hm.", tool_calls=[CALL]),
            json.dumps(CALL["function"]) + "Hm.<|tool|>",
        ),
    ],
)
def test_the_labels_of_one_turn(name, message, labels):
    assert labels_of(TEMPLATES[name], [QUESTION, message]) == [labels]


@pytest.mark.parametrize(("name", "examples"), [("trims", 1), ("ends the chat with EOS", 1), ("has channels", 3)])
def test_turns_share_an_example_where_they_can(name, examples):
    turns = trained_turns(encoder_of(TEMPLATES[name]), {"messages": [QUESTION, answer()] * 3})
    assert sum(is_first for *_, is_first in turns) == examples


def test_the_next_role_ends_a_turn_if_the_model_stops_at_it(tmp_path):
    stop = TOKENIZER.convert_tokens_to_ids("<|user|>")
    (tmp_path / "config.json").write_bytes((MODEL / "config.json").read_bytes())
    (tmp_path / "generation_config.json").write_text(json.dumps({"eos_token_id": [stop]}))
    assert labels_of(template(end=""), [QUESTION, answer()] * 2, model=tmp_path) == ["Monday.<|user|>"] * 2


def test_an_answer_gets_no_space_from_sentencepiece():
    vocabulary = {token: number for number, token in enumerate(["?", "▁", "a", ":", "▁a", "</s>"])}
    backend = Tokenizer(models.BPE(vocabulary, [("▁", "a")], unk_token="?"))
    backend.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")
    encoder = encoder_of(template(role=": ", ask=": ", end="</s>"), tokenizer)
    ((before, labels, _),) = trained_turns(encoder, {"messages": [QUESTION, answer("a a")]})
    assert tokenizer.convert_ids_to_tokens(before[-2:] + labels) == [":", "▁", "a", "▁a", "</s>"]


@pytest.mark.parametrize("name", ["plain", "has channels", "closes the thought in the prompt"])
def test_a_begun_answer_is_served_as_it_is_trained(name):
    encoder = encoder_of(TEMPLATES[name], kind="causal_lm", prompt="{prompt}", text_column="completion")
    begun = [QUESTION, answer("On")]
    ((before, _, _),) = trained_turns(encoder, {"prompt": begun, "completion": " Monday."})
    assert TOKENIZER.decode(before) == encoder.template.prompt(prompt_chat(begun, {}, ""))


def test_preferences_share_the_switch_for_reasoning():
    keys = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
    row = {"prompt": [QUESTION], "chosen": [INLINE], "rejected": [answer()]}
    (example,) = encoder_of(template(ask=SWITCH), **keys).encode(iter([(row, "")]))
    assert example["start"] == [len(TOKENIZER.encode("<|user|>Day?<|end|><|assistant|>"))] * 2


@pytest.mark.parametrize("form", [list, json.dumps])
def test_roles_and_weights_from_a_spreadsheet(form):
    question = {"role": " User ", "content": "Day?", "train": "FALSE"}
    answers = [
        answer(text, role="Assistant ", weight=weight) for text, weight in zip("abc", ("0", " 1", ""), strict=True)
    ]
    messages = [message for reply in answers for message in (question, reply)]
    assert labels_of(template(), form(messages)) == ["b<|end|>", "c<|end|>"]


@pytest.mark.parametrize(
    ("source", "message", "value"),
    [
        (template(body=CONTENT + SYSTEM), answer(), "Be brief"),
        (template(body=when("m.tool_calls", CALLS, CONTENT)), answer("Let me see", tool_calls=[CALL]), "Let me see"),
        (template(body=CONTENT + "{{ eos_token }}" + CALLS), answer("", tool_calls=[CALL]), "day.*endoftext"),
        (template(body="{{ m.content[:30] }}"), answer("long " * 9), "long"),
        (template(body="{{ m.content.split('</plan>')[-1] }}"), answer("Look.</plan>Monday."), "Look"),
        (template(ask="<|assistant|><think></think>"), INLINE, "</think>"),
        (template(), answer("a<|end|>b"), r"<\|end\|>"),
    ],
)
def test_a_row_that_cannot_keep_the_rule_is_refused(source, message, value):
    with pytest.raises(DataError, match=f"(?s){value}.*row 7"):
        labels_of(source, [{"role": "system", "content": "Be brief"}, QUESTION, message])


def test_the_key_names_a_template(tmp_path):
    source = TEMPLATES["trims"]
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "tokenizer_config.json").write_text(json.dumps({"chat_template": source}))
    (tmp_path / "own.jinja").write_text(source)
    path = tmp_path / "run.yaml"
    path.write_text(f"model: {MODEL}\nmax_steps: 1\ntask: {{kind: causal_lm, train: unread}}")
    for value in ("own.jinja", "other", source):
        (tmp_path / "stored.yaml").write_text(dump(load(path, [f"task.chat_template={value}"])))
        assert load(tmp_path / "stored.yaml", stored=True).task.chat_template == source
    for value in ("missing.jinja", str(MODEL)):
        with pytest.raises(ConfigError, match=re.escape(value)):
            load(path, [f"task.chat_template={value}"])
    with pytest.raises(ModelError, match="endfor"):
        labels_of("{% for m in messages %}", [QUESTION, answer()])


def test_rewards_are_sampled_with_the_template_and_its_stop_token(tmp_path):
    (tmp_path / "prompts.jsonl").write_text('{"prompt": "Day?", "schema": "{}"}')
    keys = {"kind": "reward", "train": str(tmp_path / "prompts.jsonl"), "reward": "zoray.rewards:valid_json"}
    keys |= {"chat_template": template(ask=SWITCH), "chat_template_kwargs": {"enable_thinking": True}}
    task = load_task(RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "task": keys}), TOKENIZER)
    assert TOKENIZER.decode(task.batch([0])["prompt_ids"][0]) == "<|user|>Day?<|end|><|assistant|>"
    assert TOKENIZER.convert_tokens_to_ids("<|end|>") in task.objective.generator.end_tokens


@pytest.mark.slow
@pytest.mark.parametrize(("message", "adapter"), [(INLINE, False), (answer(), True)])
def test_a_run_is_exported_and_served_as_it_was_trained(tmp_path, message, adapter):
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    model.resize_token_embeddings(len(TOKENIZER), mean_resizing=False)
    for part in (model, TOKENIZER):
        part.save_pretrained(tmp_path / "base")
    row = {"messages": [QUESTION, message]}
    data = tmp_path / "chats.jsonl"
    data.write_text(json.dumps(row))
    task = {
        "train": str(data),
        "eval": str(data),
        "score_trained_rows": True,
        "text_column": "messages",
        "max_length": 64,
    }
    task["chat_template"] = template(ask=SWITCH)
    run = build_run(tmp_path, base=str(tmp_path / "base"), task=task, max_steps=1, trainable="lora")
    ((prompt, labels, _),) = trained_turns(make_encoder(run.config, TOKENIZER), row)
    data.unlink()

    export("tiny", str(tmp_path / "out"), None, adapter, run.output_dir)
    exported = AutoTokenizer.from_pretrained(tmp_path / "out")
    assert exported.apply_chat_template([QUESTION], add_generation_prompt=True)["input_ids"] == prompt
    assert labels[-1] in GenerationConfig.from_pretrained(tmp_path / "out").eos_token_id

    served = Served("tiny", run.output_dir)

    def served_prompt(**variables):
        return served._prompts.of(parse({"messages": [QUESTION], "chat_template_kwargs": variables}))[0].tokens

    other = {"enable_thinking": message is not INLINE}
    switched = exported.apply_chat_template([QUESTION], add_generation_prompt=True, **other)["input_ids"]
    assert served_prompt() == prompt != switched == served_prompt(**other)
    assert labels[-1] in served.engine.generation(prompt, 1, [], Sampling()).stop_tokens
    with pytest.raises(RequestError, match="chat_template"):
        served_prompt(chat_template="{{ 1 }}")
