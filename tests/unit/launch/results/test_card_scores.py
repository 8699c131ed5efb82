"""An export's card, run as written on the raw held-out rows, gives the scores of the run and of the engine."""

import builtins
import json
import re
import shutil
from contextlib import chdir
from statistics import fmean

import pytest
import torch
import transformers
from tokenizers import processors
from torch.nn import functional

from launch.results import export as exporting
from launch.results.export import export
from launch.results.predictor import Predictor, forms_of
from launch.results.stored import open_run
from launch.serving.classify import ServedClassifier
from launch.serving.served import Served
from tests.support.adapters import save_adapter
from tests.support.chat_templates import CALLS, CONTENT, SWITCH, TOKENS, TOOLS, template
from tests.support.chats import assistant, user
from tests.support.episodes import TEMPLATE
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.reward_functions import variety
from tests.support.run_builder import build_run
from tests.support.tiny_models import SENTENCES, make_model
from zoray.errors import NumericsError
from zoray.rewards import overlap

pytestmark = pytest.mark.slow

TEXTS = ["a dog", "the film", *SENTENCES[4:6], "so good", " ".join(SENTENCES)]  # the last one is truncated
LABELED = [{"Text": text, "label": "xyz"[number % 3]} for number, text in enumerate(TEXTS)]
PAIRS = [row | {"other": TEXTS[number % 2]} for number, row in enumerate(LABELED)]
ANSWERED = [{"text": text, "answer": ("good", "the end")[number % 2]} for number, text in enumerate(TEXTS)]
OPTIONS = [{"text": text, "options": ["a fox", "good", "so bad"][: 2 + len(text) % 2], "label": 1} for text in TEXTS]
PREFERRED = [{"prompt": text, "chosen": "good", "rejected": "very bad"} for text in TEXTS]
PROMPTS = [{"prompt": text, "system": "Be brief."} for text in TEXTS[:4]]
TOOL = {"name": "add", "parameters": {"type": "object"}}
CALL = {"type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}
CHATS = [
    {"messages": [user("a dog"), assistant("good")], "system": "Be brief."},
    {"messages": [{"from": "human", "value": "the film"}, {"from": "gpt", "value": "good"}]},
    {
        "messages": [
            user("1"),
            assistant(None, tool_calls=[CALL], weight=0),
            {"role": "tool", "content": "2"},
            assistant("good"),
        ],
        "tools": json.dumps([TOOL]),
    },
]

CHAT = {
    "chat_template": template(first="{{ strftime_now('%Y') }}" + TOOLS, body=CONTENT + CALLS, ask=SWITCH),
    "max_length": 200,
}
HEAD = {"kind": "classification"}
WORDS = HEAD | {"prompt": "{text} It was", "label_words": {"x": "a", "y": "not", "z": "the"}}
PHRASES = {"x": "very good", "y": 'just ```\n"fair"', "z": "very bad"}
CHOICES = {"kind": "multiple_choice", "prompt": "{text}:", "choices": "options"}
PREFERENCES = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
GENERATION = {"kind": "generation", "prompt": "{text} is ", "max_new_tokens": 6}
COMPLETION = {"kind": "causal_lm", "prompt": "{text}\n", "text_column": "answer", "max_length": 64}
REWARD = {"kind": "reward", "reward": "tests.support.reward_functions:variety", "max_new_tokens": 5, "samples": 2}
LORA = {"optimizer": "adamw", "trainable": "lora", "learning_rate": 1e-2}
PROBE = {"trainable": "head", "method": None, "learning_rate": None, "per_direction_batch_size": 6}

CASES = {
    "pairs": ("gpt2", HEAD | {"text_pair_column": "other"}, PAIRS, LORA),
    "multi-label": (
        "bert",
        HEAD | {"multi_label": True},
        [row | {"label": [row["label"], "w"][: len(row["Text"]) % 2 + 1]} for row in LABELED],
        LORA,
    ),
    "few-shot probe": ("llama", WORDS | {"max_length": 100, "examples": 3}, LABELED, PROBE),
    "phrases": ("llama", WORDS | {"prompt": "```\n'''\\ << 1 >> {text} is", "label_words": PHRASES}, LABELED, LORA),
    "mask": ("bert", WORDS | {"prompt": "{text} is [MASK] ."}, LABELED, LORA),
    "choices": ("gpt2", CHOICES, OPTIONS, LORA),
    "dpo": ("llama", PREFERENCES | CHAT | {"chat": True}, PREFERRED, LORA | {"loss": "dpo"}),
    "generation": ("llama", GENERATION | {"stop": ";"}, ANSWERED, LORA | {"max_steps": 12}),
    "seq2seq": ("t5", GENERATION, ANSWERED, LORA),
    "chats": ("llama", {"kind": "causal_lm", "text_column": "messages"} | CHAT, CHATS, LORA),
    "reward": ("llama", REWARD | CHAT | {"stop": ["e"]}, PROMPTS, LORA),
}
MORE_CASES = {
    "pairs with types": ("bert", HEAD | {"text_pair_column": "other"}, PAIRS, LORA),
    "words": ("gpt2", WORDS, LABELED, LORA),
    "words of seq2seq": ("t5", WORDS, LABELED, LORA),
    "few-shot mask": ("bert", WORDS | {"prompt": "<mask>: {text}", "examples": 3, "max_length": 80}, LABELED, PROBE),
    "preferences": ("gpt2", PREFERENCES, PREFERRED, LORA),
    "whole texts": (
        "llama",
        PREFERENCES | {"prompt": None},
        [{"chosen": f"{text} is good", "rejected": f"{text} is not"} for text in TEXTS],
        LORA,
    ),
    "whole chats": (
        "llama",
        PREFERENCES | CHAT | {"prompt": None},
        [{"chosen": [user(text), assistant("good")], "rejected": [user(text), assistant("no")]} for text in TEXTS],
        LORA,
    ),
    "completions": ("gpt2", COMPLETION, ANSWERED[:5], LORA),
    "instructions": (
        "llama",
        COMPLETION | CHAT | {"chat": True},
        [row | {"history": [["a", "b"]]} for row in ANSWERED[:5]],
        LORA,
    ),
    "reward without template": ("gpt2", REWARD | {"max_length": 64}, PROMPTS, LORA),
}


def base_model(kind, folder):
    """A tiny model with a byte-level tokenizer that pads on the left, and an EOS token that its config lacks."""
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(ROOT / "tests/model/tokenizer.json"),
        bos_token="<s>",
        eos_token="</s>",
        mask_token="<hole>",
        padding_side="left",
        model_input_names=["input_ids", "attention_mask", *(["token_type_ids"] if kind == "bert" else [])],
    )
    tokenizer.add_tokens([*TOKENS, "<tool_call>", "</tool_call>"], special_tokens=True)
    if single := {"llama": "<s> $A", "bert": "<s> $A </s>", "t5": "$A </s>"}.get(kind):
        special = [("<s>", tokenizer.bos_token_id), ("</s>", tokenizer.eos_token_id)]
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(single, f"{single} $B:1", special)
    sizes = {} if kind == "t5" else {"max_position_embeddings": 512, "initializer_range": 0.2}
    path = make_model(kind, folder, vocab_size=len(tokenizer), **sizes)
    tokenizer.save_pretrained(path)
    return str(path)


def trained(folder, model, task, rows, keys):
    data = folder / "rows.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"train": str(data), "eval": str(data), "score_trained_rows": True, "max_length": 40} | task
    return build_run(folder, base=base_model(model, folder), task=task, **{"max_steps": 2} | keys)


def run_card(folder):
    """Run the card's code as a script that cannot import Zoray, and return its names."""

    def allowed(name, *arguments):
        assert name.split(".")[0] in {"ast", "json", "os", "re", "jinja2", "torch", "transformers", "peft"}
        return __import__(name, *arguments)

    names = {"__name__": "__main__", "__builtins__": vars(builtins) | {"__import__": allowed}}
    with chdir(folder):
        exec(re.search(r"```python\n(.*?)```", (folder / "README.md").read_text("utf-8"), re.S)[1], names)
    return names


def served_reply(served, **request):
    choice = json.loads(b"".join(served.answer(request | {"temperature": 0})[1]))["choices"][0]
    return (choice["text"] if "text" in choice else choice["message"]["content"]).strip()


def check_classification(card, run, rows, reported):
    has_words = "LABEL_WORDS" in card
    names = list(card["LABEL_WORDS"] if has_words else card["model"].config.id2label.values())
    scores = torch.stack(list(card["scores"](rows)))
    targets = torch.tensor([[float(name in row["label"]) for name in names] for row in rows])
    is_multi_label = isinstance(rows[0]["label"], list)
    loss = functional.binary_cross_entropy_with_logits if is_multi_label else functional.cross_entropy
    assert float(loss(scores, targets)) == pytest.approx(reported.loss, abs=1e-4)
    predictions = zip(card["predict"](rows), rows, strict=True)
    assert sum(set(label) == set(row["label"]) for label, row in predictions) == reported.correct

    probabilities = pytest.approx(
        (scores.sigmoid() if is_multi_label else scores.softmax(1)).flatten().tolist(), abs=1e-4
    )
    inputs = [[row["Text"], row["other"]] if "other" in row else row["Text"] for row in rows]
    reply = ServedClassifier("tiny", run.output_dir).classify(json.dumps({"input": inputs}).encode())
    assert [value for row in reply["data"] for value in row["probs"]] == probabilities
    if not has_words:
        classify = transformers.pipeline(
            "text-classification", card["model"], tokenizer=card["tokenizer"], truncation=True
        )
        inputs = [{"text": row["Text"], "text_pair": row.get("other")} for row in rows]
        for size in (1, len(rows)):
            outputs = [
                {one["label"]: one["score"] for one in row} for row in classify(inputs, top_k=None, batch_size=size)
            ]
            assert [row[name] for row in outputs for name in names] == probabilities


def check_multiple_choice(card, run, rows, reported):
    if run.config.loss != "dpo":
        right = rows[0].get("label", 0)
        assert fmean(-float(row[right]) for row in card["scores"](rows)) == pytest.approx(reported.loss, abs=1e-4)
        assert card["predict"](rows).count(right) == reported.correct
        return

    def margins():
        pairs = [card["log_likelihoods"](card["encode"](row)) for row in rows]
        return torch.stack([chosen.sum() - rejected.sum() for chosen, rejected in pairs])

    completions = card["generate"]([card["prompt_tokens"](rows[0])], 4)
    assert completions == [served_reply(Served("tiny", run.output_dir), messages=[user(TEXTS[0])], max_tokens=4)]
    after = margins()
    card["model"] = transformers.AutoModelForCausalLM.from_pretrained(run.config.model)
    assert float(-functional.logsigmoid(0.1 * (after - margins())).mean()) == pytest.approx(reported.loss, abs=1e-4)


def check_generation(card, run, rows, reported):
    completions = card["predict"](rows)
    assert fmean(overlap(completions, [[row["answer"]] for row in rows])) == pytest.approx(reported.score)
    task = LocalRun(run.config).task
    batches = map(task.eval_batch, range(task.eval_batches))
    assert sorted(completions) == sorted(
        text for batch in batches for text in task.objective.generator(run.model, batch)
    )
    assert served_reply(Served("tiny", run.output_dir), prompt="a dog is ", max_tokens=6) == completions[0]


def check_causal_lm(card, run, rows, reported):
    end = "<|end|>" if run.config.task.chat_template else "</s>"
    losses = []
    for row in rows:
        prompt = card["prompt_tokens"](row)
        answer = card["tokenizer"].encode(row.get("answer", "good") + end, add_special_tokens=False)
        labels = torch.tensor([[-100] * len(prompt) + answer])
        losses.append(card["model"](torch.tensor([prompt + answer]), labels=labels).loss.item())
    assert fmean(losses) == pytest.approx(reported.loss, abs=1e-4)
    for settings in (card["model"].generation_config, transformers.GenerationConfig.from_pretrained(".")):
        assert answer[-1] in settings.eos_token_id


def check_reward(card, run, rows, reported):
    completions = card["predict"](rows)
    assert fmean(variety(completions)) == pytest.approx(-reported.loss)
    if run.config.task.chat_template:
        messages = [{"role": "system", "content": "Be brief."}, user(TEXTS[0])]
        assert served_reply(Served("tiny", run.output_dir), messages=messages, max_tokens=5) == completions[0].strip()


def check_engine(card, run, rows, options):
    stored = open_run("tiny", run.output_dir)
    results = Predictor(*stored, None).predict(forms_of(*stored)[0], [(row, "a row") for row in rows], **options)
    predictions = [prediction for _, prediction in results]
    assert [prediction.value for prediction in predictions] == card["predict"](rows, **options)
    for prediction, scores in zip(predictions, card["scores"](rows) if "scores" in card else (), strict=False):
        expected = scores.sigmoid() if isinstance(prediction.value, list) else scores.softmax(0)
        assert prediction.probabilities == pytest.approx(expected.tolist(), abs=1e-4)


CHECKS = {
    "classification": check_classification,
    "multiple_choice": check_multiple_choice,
    "generation": check_generation,
    "causal_lm": check_causal_lm,
    "reward": check_reward,
}


@pytest.mark.every(12)
@pytest.mark.parametrize("name", [*CASES, *(pytest.param(name, marks=pytest.mark.release) for name in MORE_CASES)])
def test_it_gives_the_scores_of_the_run(name, tmp_path, capsys):
    model, task, rows, keys = (CASES | MORE_CASES)[name]
    run = trained(tmp_path, model, task, rows, keys)
    reported = run.evaluations[run.config.max_steps]
    options = {"max_new_tokens": 4} if task["kind"] == "causal_lm" else {}
    for form in ("merged", "adapter"):
        export("tiny", str(tmp_path / form), None, form == "adapter", run.output_dir)
        assert "the card's code" not in capsys.readouterr().err
        assert reported.text(run.config.task.metric) in (tmp_path / form / "README.md").read_text("utf-8")
        card = run_card(tmp_path / form)
        assert capsys.readouterr().out.startswith("["), "it ends with a prediction"
        assert card["predict"](rows, **options) == [card["predict"]([row], **options)[0] for row in rows]
        if "scores" in card:
            torch.testing.assert_close(
                list(card["scores"](rows)), [card["scores"]([row])[0] for row in rows], atol=1e-4, rtol=1e-4
            )
        check_engine(card, run, rows, options)
        with chdir(tmp_path / form):
            CHECKS[task["kind"]](card, run, rows, reported)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["causal_lm", "classification"])
def test_a_continued_adapter_has_its_added_tokens(kind, tmp_path):
    adapter = save_adapter(str(ROOT / "tests/model"), tmp_path / "adapter", added_tokens=3)
    run = build_run(tmp_path, kind=kind, base=str(adapter), optimizer="adamw", max_steps=1)
    for form in ("merged", "out"):
        export("tiny", str(tmp_path / form), None, form == "out", run.output_dir)
        card = run_card(tmp_path / form)
        inputs = card["batch"]([[5, 6, len(card["tokenizer"]) - 2], [7]])
        torch.testing.assert_close(card["model"](**inputs).logits, run.model(**inputs).logits, atol=1e-3, rtol=1e-3)


def test_an_episode_begins_with_the_tools_of_the_run(tmp_path):
    tools = {"tools": ["tests.support.episode_functions:add"], "reward": "tests.support.episode_functions:messages"}
    task = REWARD | tools | {"chat_template": TEMPLATE, "max_length": 500}
    run = trained(tmp_path, "llama", task, PROMPTS[:1], LORA | {"max_steps": 1})
    export("tiny", str(tmp_path / "out"), 1, True, run.output_dir)
    card = run_card(tmp_path / "out")
    (episode,) = run.replica.objective.scoring.latest
    assert card["prompt_tokens"](PROMPTS[0]) == episode.prompt
    messages = [{"role": "system", "content": "Be brief."}, user(TEXTS[0])]
    (run.folder.path / "metrics" / "steps.jsonl").unlink()  # its one step had no signal, and `serve` would refuse it
    _, pieces = Served("tiny", run.output_dir).answer({"messages": messages, "max_tokens": 1})
    assert json.loads(b"".join(pieces))["usage"]["prompt_tokens"] == len(episode.prompt)


def test_the_check_of_an_export_begins_with_text_and_the_card_has_no_row(tmp_path, monkeypatch, capsys):
    run = trained(tmp_path, *CASES["chats"])

    def exported():
        shutil.rmtree(tmp_path / "out", ignore_errors=True)
        export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
        return (tmp_path / "out/README.md").read_bytes()

    def other_template(config, prompting, tokenizer, folder):
        tokenizer.chat_template = template(first="Hello")
        return []

    monkeypatch.setattr(exporting, "save_prompting", other_template)
    with_rows = exported()
    assert "the card's code gives other tokens" in capsys.readouterr().err
    (tmp_path / "rows.jsonl").unlink()
    assert exported() == with_rows

    def other_tokenizer(config, tokenizer, folder):
        shutil.copyfile(ROOT / "tests/model/tokenizer.json", folder / "tokenizer.json")
        return []

    monkeypatch.setattr(exporting, "fit_tokenizer", other_tokenizer)
    with pytest.raises(NumericsError, match="tokenizer"):
        exported()
    assert not list((tmp_path / "out").glob("*"))


def test_a_class_that_makes_its_own_template_still_separates_pairs(tmp_path):
    run = trained(tmp_path, *CASES["pairs"])
    settings = tmp_path / "gpt2/tokenizer_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"tokenizer_class": "GPTNeoXTokenizer"}))
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "out")
    assert tokenizer.decode(tokenizer("a dog", "the film")["input_ids"]) == "a dog\nthe film"
