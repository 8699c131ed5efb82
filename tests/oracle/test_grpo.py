"""Zoray's episodes, rewards and advantages are those of TRL's GRPO, but for the table of differences."""

from __future__ import annotations

import datetime
from dataclasses import replace
from pkgutil import resolve_name

import pytest
import torch
from transformers import LlamaForSequenceClassification

from tests.oracle.models import ALL_FAMILIES, save_model
from tests.oracle.rollouts import FUNCTIONS, Case, Trl, Zoray
from tests.oracle.rows import TOOL, message
from tests.oracle.samples import FIND, case_of, turn
from tests.oracle.sides import SOURCES, tokenizer_of
from tests.oracle.stated_rollouts import USUAL, verdicts, without_trainer
from tests.oracle.verdict import Unexplained, judge, require_mostly_equal

pytestmark = pytest.mark.slow

CALLING = ("qwen2_5", "qwen3", "qwen3_5_think", "llama3_1", "gptoss", "glm4moe", "gemma4")
SCALES = ("none", "group", "batch")

RECORDED = f"{FUNCTIONS}:recorded"
QUESTION = [message("user", "Name a fruit.")]
QWEN = ALL_FAMILIES["qwen2_5"]


def varied(number: int) -> dict:
    """Return the source of the rows and the keys of a test's case. Successive ones go through all values."""
    keys = {"scale_rewards": SCALES[number % 3], "mask_truncated_completions": number % 4 == 1}
    return {"source": SOURCES[number % 4], "keys": keys}


def answered(model, rows, answers=("A pear.", "12"), **keys) -> Case:
    """Return a case of Qwen's in which each row gets the same answers."""
    return Case(model, rows, [[turn(QWEN, answer)] for _ in rows for answer in answers], **keys)


@pytest.mark.every(3)
@pytest.mark.parametrize(("number", "family"), list(enumerate((*CALLING, "smollm2"))))
def test_chats(model_of, tmp_path, number, family):
    outcomes = verdicts(case_of(model_of, family, **varied(number)), tmp_path)
    assert all(outcome.differences == USUAL for outcome in outcomes)


@pytest.mark.parametrize(("number", "family", "chat"), [(2, "llama3_1", False), (3, "qwen3", True)])
def test_texts(model_of, tmp_path, number, family, chat):
    case = case_of(model_of, family, is_chat=False, task={"chat": chat}, **varied(number))
    case = replace(case, rewards=(RECORDED,), weights=None)
    expected = USUAL | {"text_prompts"} if chat else USUAL
    assert all(outcome.differences == expected for outcome in verdicts(case, tmp_path))


@pytest.mark.every(8)
@pytest.mark.parametrize(("number", "family"), list(enumerate(CALLING, start=1)))
def test_tools(model_of, tmp_path, number, family):
    code = {"tools": (FIND, f"{FUNCTIONS}:wait"), "calls": ("find", "find", "wait")}
    if number % 2:
        code |= {"environment": f"{FUNCTIONS}:Notebook", "calls": (*code["calls"], "note")}
    case = case_of(model_of, family, **code, **varied(number))
    # A reward by rank would let one episode's difference change the others of its group.
    case = replace(case, rewards=(RECORDED,), weights=[0.5])
    misnamed = {"tool_results"} if family == "gemma4" else set()  # by TRL, in each turn with two calls
    require_mostly_equal(verdicts(case, tmp_path), USUAL | {"episode_limits"} | misnamed)


def test_an_environment_without_tools(model_of, tmp_path):
    task = {"chat_template_kwargs": {"enable_thinking": False}}
    case = case_of(model_of, "qwen3", environment=f"{FUNCTIONS}:Silent", task=task)
    require_mostly_equal(verdicts(replace(case, rewards=(RECORDED,), weights=None), tmp_path), USUAL)


@pytest.mark.parametrize("family", ["qwen3", "llama3_1"])
def test_trls_own_rewards(model_of, tmp_path, family):
    """With tools, Qwen's thought is parsed out of the content, and Llama's is not."""
    names = (
        "trl.rewards:think_format_reward",
        "tests.oracle.trl_rewards:repetition",
        "tests.oracle.trl_rewards:length",
    )
    tools = (FIND,) if family == "llama3_1" else ()
    texts = [("A pear.", "Hm."), ("A pear.", None), (" so" * 20, ""), ("<think>a</think>", "b")]
    scripts = [[turn(ALL_FAMILIES[family], text, thought=thought)] for text, thought in texts]
    rewards = names[:1] if tools else names
    case = Case(model_of(family), [{"prompt": QUESTION}], scripts, rewards=rewards, tools=tools)
    ours = Zoray(case, tmp_path).step
    assert ours == Trl(case, tmp_path).step() and any(ours.advantages)


@pytest.mark.parametrize("is_chat", [True, False])
def test_a_reward_model(model_of, tmp_path, is_chat):
    """Its template and its tokens are not the policy's."""
    keys = {"num_labels": 1, "initializer_range": 0.5}
    scorer = save_model(ALL_FAMILIES["llama3_1"], tmp_path / "scorer", 1, LlamaForSequenceClassification, **keys)
    case = case_of(model_of, "qwen3", is_chat, rows=2, rewards=(str(scorer),), weights=[3.0], task={"chat": is_chat})
    ours = Zoray(case, tmp_path).step
    assert ours == Trl(case, tmp_path).step() and all(ours.advantages[:4])


def test_the_gradient_is_that_of_dr_grpo(model_of, tmp_path):
    """By default TRL does not scale as Zoray does, and divides by the step's tokens."""
    case = case_of(model_of, "qwen2_5", calls=("find",), tools=(FIND,), rows=1, max_turns=4, max_new_tokens=1000)
    scripts = [[turn(QWEN, calls=[("find", {"text": "a"})]), turn(QWEN, text)] for text in ("a", "b c", "12", "12")]
    case = replace(case, scripts=scripts, rewards=(f"{FUNCTIONS}:length",), weights=None)
    ours = Zoray(case, tmp_path)
    summed = Trl(case, tmp_path, loss_type="dr_grpo")
    usual = Trl(case, tmp_path, scale_rewards=type(summed.trainer.args).scale_rewards)
    unscaled = summed.step().advantages
    verdict = judge(
        ours.config, ours.step.advantages, usual.step().advantages, {"unscaled_advantages": lambda _: unscaled}
    )
    assert verdict.differences == {"unscaled_advantages"}

    gradient = ours.gradient()
    torch.testing.assert_close(gradient, summed.gradient() * summed.trainer.max_completion_length, rtol=1e-3, atol=1e-5)
    usual.batch["advantages"] = summed.batch["advantages"]
    tokens = usual.batch["num_items_in_batch"] / len(scripts)
    torch.testing.assert_close(gradient, usual.gradient() * tokens, rtol=1e-3, atol=1e-5)
    judge(ours.config, None, None, restated=["summed_tokens"])


def test_prompts_that_zoray_reads_otherwise(model_of, tmp_path):
    """Each row is compared with TRL's result for the row that the entry says it means."""
    system = message("system", "Be brief.")
    earlier = [message("user", "Hi."), message("assistant", "Hello.")]
    cases = [
        ("chat_columns", {"system": "Be brief."}, [system, *QUESTION]),
        ("chat_columns", {"history": [["Hi.", "Hello."]]}, [*earlier, *QUESTION]),
        ("message_forms", {"prompt": [message("human", "Name a fruit.")]}, QUESTION),
        ("message_forms", {"prompt": [message("user", [{"type": "text", "text": "Name a fruit."}])]}, QUESTION),
    ]
    model = model_of("qwen2_5")
    begun = {"prompt": [*QUESTION, message("assistant", "It is")]}
    rows = [{"prompt": QUESTION} | row for _, row, _ in cases]
    ours = Zoray(answered(model, [*rows, begun, {"prompt": QUESTION, "tools": [TOOL]}]), tmp_path)
    *samples, continued, with_tools = ours.step.samples[::2]
    theirs = Trl(answered(model, [{"prompt": prompt} for *_, prompt in cases]), tmp_path).step().samples[::2]
    for (name, _, _), sample, expected in zip(cases, samples, theirs, strict=True):
        compared = [(each.tokens, each.arguments["prompts"]) for each in (sample, expected)]
        judge(ours.config, *compared, restated=[name])

    columns = {"system": "Be brief.", "tools": [TOOL]}
    plain, _, twice, _ = (
        Trl(answered(model, [{"prompt": QUESTION} | columns, begun | columns]), tmp_path).step().samples
    )
    assert plain.tokens == theirs[-1].tokens
    tokenizer = tokenizer_of(model)
    for name, sample, expected, options in (
        ("continued_turn", continued, twice, {"continue_final_message": True}),
        ("chat_columns", with_tools, plain, {"add_generation_prompt": True, "tools": [TOOL]}),
    ):
        ids = tuple(tokenizer.apply_chat_template(sample.arguments["prompts"], return_dict=False, **options))
        prompts = [each.tokens.ids[: each.tokens.start] for each in (sample, expected)]
        assert judge(ours.config, *prompts, {name: lambda _, ids=ids: ids}).differences == {name}


def test_a_text_gets_no_second_bos_token(model_of, tmp_path):
    family = ALL_FAMILIES["llama3_1"]
    scripts = [[turn(family, text)] for text in ("a", "b")]
    case = Case(model_of(family.name), [{"prompt": f"{family.bos}Go."}], scripts, task={"chat": False})
    ours = Zoray(case, tmp_path)
    tokens = [step.samples[0].tokens for step in (ours.step, Trl(case, tmp_path).step())]
    assert tokens[0] == tokens[1]


def test_columns_with_the_names_of_arguments_and_dates(model_of, tmp_path):
    day = datetime.date(2020, 1, 2)
    row = {"prompt": QUESTION, "completion": "Figs.", "answer": {"text": ["a"]}, "day": day}
    case = answered(model_of("qwen2_5"), [row], source="dataset")
    ours = Zoray(case, tmp_path)
    more = {"answers": "A pear.", "prompt": QUESTION, "completion": "Figs.", "day": str(day)}
    theirs = without_trainer(Trl(case, tmp_path).step().samples[0]).arguments
    assert theirs["day"] == repr(day) and theirs.keys() & more.keys() == {"day"}
    judge(ours.config, ours.step.samples[0].arguments, theirs, {"reward_columns": lambda given: given | more})


def test_a_reward_that_fails_costs_its_completion(model_of, tmp_path):
    def rewarded(*names):
        rewards = tuple(f"{FUNCTIONS}:{name}" for name in names)
        return answered(model_of("qwen2_5"), [{"prompt": "Go."}], "1203", rewards=rewards, task={"chat": False})

    with pytest.raises(ZeroDivisionError):
        Trl(rewarded("fragile"), tmp_path).step()
    left_out = Trl(rewarded("fragile_or_none"), tmp_path).step().advantages
    assert Trl(rewarded("not_a_number", "length"), tmp_path).step().samples[2].reward == 1
    for name in ("fragile", "not_a_number"):
        ours = Zoray(rewarded(name, "length"), tmp_path)
        judge(ours.config, ours.step.advantages, left_out, restated=["failed_rewards"])


def test_what_tools_do_otherwise(model_of, tmp_path):
    model = model_of("qwen2_5")
    tokenizer = tokenizer_of(model)
    body = '{"name": "find", "arguments": {"text": "a"}}'
    calls = [f"<tool_call>\n{body[:-1]}\n</tool_call>", body, f"<tool_call>[{body}]</tool_call>"]
    turns = [turn(QWEN, text) for text in calls] + [turn(QWEN, calls=[("find", {"text": "a"})])]
    turns += [turn(QWEN, calls=[("find", {"text": text})]) for text in ("special", "long")]
    scripts = [[first, turn(QWEN, "Done.")] for first in turns]
    case = Case(model, [{"prompt": QUESTION}], scripts, tools=(FIND,), task={"max_reply_tokens": 64})
    ours = Zoray(case, tmp_path)
    trl = Trl(case, tmp_path)
    theirs = trl.step().samples

    def with_reply(episode, content):
        """Return TRL's tokens of the first turn, then those that it makes of a reply, and the second turn."""
        first = theirs[episode].tokens[: theirs[episode].tokens.start + len(case.turn(episode, 0))]
        reply = trl.trainer._get_tool_suffix_ids([message("tool", content, name="find")])
        last = case.turn(episode, 1)
        return first + replace(first, ids=(*reply, *last), trained=(False,) * len(reply) + (True,) * len(last))

    def verdict(episode, name, content):
        stated = {name: lambda _: with_reply(episode, content)}
        return judge(ours.config, ours.step.samples[episode].tokens, theirs[episode].tokens, stated).differences

    for episode in (0, 1):
        error = ours.episodes[episode].messages[1]["content"]
        assert error.startswith("{'error'") and verdict(episode, "malformed_calls", error)
    assert verdict(2, "call_formats", theirs[3].arguments["completions"][1]["content"])
    assert verdict(5, "tool_results", tokenizer.decode(tokenizer.encode(" so" * 200)[:64]) + "\n[cut]")
    special = [step[4].tokens.ids for step in (ours.step.samples, theirs)]
    assert tokenizer.decode(special[0]) == tokenizer.decode(special[1])
    assert special[0].count(tokenizer.eos_token_id) == special[1].count(tokenizer.eos_token_id) - 1


def test_a_group_has_one_task(model_of, tmp_path):
    case = answered(model_of("qwen2_5"), [{"prompt": QUESTION}] * 2, environment=f"{FUNCTIONS}:Lottery")
    ours = Zoray(case, tmp_path)
    tasks = [
        [str(sample.arguments["prompts"]) for sample in step.samples]
        for step in (ours.step, Trl(case, tmp_path).step())
    ]
    places = [[each.index(task) for task in each] for each in tasks]
    assert places[1] == [0, 1, 2, 3]
    judge(ours.config, *places, {"group_seed": lambda given: [place - place % case.size for place in given]})


def test_step_is_no_tool(model_of, tmp_path):
    scripts = [[turn(QWEN, "Again."), turn(QWEN, "Done.")], [turn(QWEN, "Done.")]]
    case = Case(model_of("qwen2_5"), [{"prompt": QUESTION}], scripts, environment=f"{FUNCTIONS}:Echo")
    ours = Zoray(case, tmp_path)
    plain = Trl(replace(case, environment=None), tmp_path).step().samples[1].tokens
    theirs = Trl(case, tmp_path).step().samples[1].tokens
    assert '"name": "step"' in repr(theirs) and len(ours.episodes[0].messages) == 3
    judge(ours.config, ours.step.samples[1].tokens, theirs, {"step_text": lambda _: plain})


def _unsigned(advantages):
    return lambda *arguments: [abs(advantage) for advantage in advantages(*arguments)]


def _replies_trained(_):
    return property(lambda episode: [-100] * len(episode.prompt) + episode.tokens)


def _texts_only(_):
    return lambda episode, text: text


@pytest.mark.parametrize(
    ("target", "fault", "sign"),
    [
        ("groups.advantages", _unsigned, r"Zoray: +\[\d"),
        ("episodes.Episode.labels", _replies_trained, "Zoray: .*tool_response"),
        ("episodes.Episode.completion", _texts_only, "Zoray: .*'completions': 'a'"),
    ],
)
def test_a_planted_fault_is_noticed(model_of, tmp_path, monkeypatch, target, fault, sign):
    scripts = [[turn(QWEN, calls=[("find", {"text": "a"})]), turn(QWEN, text)] for text in ("a", "b c")]
    case = Case(model_of("qwen2_5"), [{"prompt": QUESTION}], scripts, tools=(FIND,))
    name = f"zoray.step.rollouts.{target}"
    monkeypatch.setattr(name, fault(resolve_name(name)))
    with pytest.raises(Unexplained, match=sign):
        verdicts(case, tmp_path)
