"""The published arguments of zeroth-order methods become the run that they mean, if each advice is followed."""

import json
from operator import attrgetter
from pathlib import Path

import pytest

from tests.support.advice import follow_all, loaded, problems, write_inputs
from tests.support.local_run import LocalRun
from zoray.run_file.conversion import convert
from zoray.run_file.yaml12 import dump_yaml, parse
from zoray.schema.prompt import render

ROW = {"sentence": "Fine.", "text": "Who?", "premise": "It rains.", "hypothesis": "It is wet.", "label": 1}
DATA = {"task": {"train": "labels.jsonl", "eval": "labels.jsonl", "score_trained_rows": True}}
REWARD = {"task": {"train": "prompts.jsonl", "reward": "zoray.rewards:exact"}}


def arguments(text):
    """Return the keys of `name=value`, and of switches."""
    words = (word.partition("=") for word in text.split())
    return {name: parse(value or "true", name) for name, _, value in words}


LARGE = DATA | arguments(
    """model_name=model task_name=SST2 tag=a train_set_seed=0 num_train=1000 num_dev=500 num_eval=1000 logging_steps=10
    max_steps=20000 trainer=zo load_float16 learning_rate=1e-7 zo_eps=1e-3 per_device_train_batch_size=16
    lr_scheduler_type=constant load_best_model_at_end evaluation_strategy=steps save_strategy=steps save_total_limit=1
    eval_steps=4000 save_steps=4000 train_as_classification"""
)
MEDIUM = DATA | arguments(
    """model_name_or_path=model few_shot_type=prompt task_name=SST-2 template="*cls**sent_0*_It_was*mask*.*sep+*"
    mapping="{'0':'terrible','1':'great'}" data_dir=data overwrite_output_dir num_k=16 max_seq_length=128 seed=42
    do_eval do_predict do_train trainer=standard optimizer=sgd max_steps=100000 per_device_eval_batch_size=4
    evaluate_during_training per_device_train_batch_size=64 learning_rate=1e-6 eval_steps=10000 weight_decay=0
    zero_order_eps=1e-3 zero_order_optim lr_scheduler_type=constant efficient_zero_order"""
)
OURS = {"model": "model", "max_steps": 20, "task": DATA["task"] | {"template": "sst2"}}
MEZO = "estimator=spsa method=mezo directions=1 epsilon=1e-3 "
ON_OPT = MEZO + "learning_rate=1e-7 per_direction_batch_size=16 dtype=float16 task.template=sst2 "
PRIVATE = "dpzero dpzero_clip_threshold=10.0 dp_epsilon=6.0 dp_delta=1e-6"
PUBLIC_EVAL = {
    "privacy": {"public_eval": True},
    "task": {"train": "labels.jsonl", "eval": "public.jsonl", "max_length": 512},
}

PUBLISHED = {
    "MeZO": (LARGE, "lora=false lora_r=8", ON_OPT + "trainable=full max_eval_samples=1000"),
    "MeZO with LoRA": (LARGE, "lora load_int8", ON_OPT + "trainable.lora.r=8 trainable.lora.lora_alpha=16"),
    "MeZO on F1": (LARGE, "task_name=SQuAD non_diff eos_token=;", MEZO + "objective=f1 task.stop=;"),
    "MeZO's baseline": (LARGE, "trainer=regular lora", "optimizer=adamw batch_size=16 trainable.lora.r=8"),
    "MeZO on RoBERTa": (MEDIUM, "", MEZO + "learning_rate=1e-6 per_direction_batch_size=64 task.max_length=128"),
    "MeZO with a head": (MEDIUM, "few_shot_type=finetune", MEZO + "task.architecture=classifier"),
    "MeZO's epsilon alone": (OURS, "zo_eps=1e-3 learning_rate=1e-6", MEZO),
    "MeZO as an optimizer": (OURS, "optimizer=MeZO lr=1e-6 batch_size=8", MEZO + "per_direction_batch_size=8"),
    "FZOO": (LARGE, "method=FZOO N=6 thre=0 D=1", ON_OPT + "method=fzoo directions=6"),
    "ZO-Bench": (LARGE, "trainer=zo_sgd optimizer=adamw perturbation_mode=two_side q=2", ON_OPT + "directions=2"),
    "QZO": (LARGE, "trainer=qzo quant_method=gptq clip_zo_grad", "estimator=spsa trainable=scales"),
    "DPZero": (
        LARGE | PUBLIC_EVAL,
        PRIVATE,
        ON_OPT + "privacy.epsilon=6 privacy.delta=1e-6 privacy.clip=10",
    ),
    "Just One Byte": (
        OURS,
        "port=7000 batch_size=64 epsilon=1e-3 increment_time=30 learning_rate=0.1 gradient_acc_steps=30",
        MEZO + "directions=60 per_direction_batch_size=64 learning_rate=1e-4",
    ),
    "EGGROLL": (
        REWARD,
        "model_choice=model sigma=2e-3 lr_scale=1.0 rank=1 noise_reuse=1 generations_per_prompt=8 num_epochs=100",
        "method=evolution epsilon=2e-3 directions=4 max_steps=100 trainable=full",
    ),
    "evolution strategies": (
        REWARD,
        "model_name=model sigma=1e-3 alpha=5e-4 population_size=30 num_iterations=1000",
        "method=evolution directions=15 learning_rate=5e-4 max_steps=1000 trainable=full",
    ),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("published")
    write_inputs(folder)
    (folder / "labels.jsonl").write_text(f"{json.dumps(ROW)}\n" * 4)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("name", PUBLISHED)
def test_the_advice_and_a_conversion_lead_to_the_run_that_is_meant(name, folder):
    base, more, meant = PUBLISHED[name]
    theirs = base | arguments(more)
    for problem in problems(folder, theirs):
        assert problem.key in theirs and "The keys here are" not in problem.advice, problem
    config = loaded(folder, follow_all(folder, theirs))
    assert {key: attrgetter(key)(config) for key in arguments(meant)} == arguments(meant)
    (folder / "theirs.yaml").write_text(dump_yaml(theirs))
    assert loaded(folder, convert(folder / "theirs.yaml", folder).keys) == config


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("method", ["learning_rate=1e-6", "method=FZOO N=8 learning_rate=1e-4"])
def test_the_advised_run_learns_at_a_published_rate(method, folder):
    small = arguments(f"{method} max_steps=10 eval_steps=5 max_length=64 load_float16=false")
    small["model_name"] = str(Path(__file__).parents[2] / "model")
    run = LocalRun(loaded(folder, follow_all(folder, LARGE | small)))
    before = run.evaluate().loss
    list(run.steps())
    assert run.evaluate().loss < 0.999 * before


def test_the_absolute_sizes_of_qzo_are_not_taken_for_relative_ones(folder):
    assert follow_all(folder, LARGE | {"trainer": "qzo"}).keys().isdisjoint({"learning_rate", "epsilon"})


@pytest.mark.parametrize(
    ("task", "template", "text"),
    [
        ("SST-2", "*cls**sent_0*_It_was*mask*.*sep+*", "Fine. It was <mask>."),
        ("trec", "*cls**mask*:*+sent_0**sep+*", "<mask>: Who?"),
        ("SNLI", "*cls**sent-_0*?*mask*,*+sentl_1**sep+*", "It rains? <mask>, it is wet."),
    ],
)
@pytest.mark.parametrize("key", ["template", "prompt"])
def test_a_template_of_lm_bff_gives_its_text(task, template, text, key, folder):
    section = DATA["task"] | {key: template, "label_words": "{0:'No',1:'Yes'}"}
    ours = loaded(folder, follow_all(folder, OURS | {"task_name": task, "task": section})).task
    assert (render(ours.prompt, ROW, ""), ours.label_words) == (text, {"0": "No", "1": "Yes"})


@pytest.mark.parametrize(
    "setting",
    arguments(
        """completion_only_loss assistant_only_loss train_on_inputs=false packing=false response_template=A
        dpzero delta=1e-5 noise_multiplier=1.1 shuffle_dataset=false peft_type=IA3 device_map=auto num_train=16
        prefix_tuning trainer=none momentum=0.9"""
    ).items(),
    ids=str,
)
def test_no_key_is_left_out_whose_meaning_would_be_lost(setting, folder):
    documents = {"model": "model", "task": {"train": "labels.jsonl", "kind": "causal_lm", "text_column": "text"}}
    (problem,) = problems(folder, documents | dict([setting]))
    assert "leave it out" not in problem.advice.lower() and "Did you mean" not in problem.advice


def test_advice_on_the_loss_mask_depends_on_the_rows(folder):
    def advice(**task):
        (problem,) = problems(folder, OURS | {"task": DATA["task"] | task, "completion_only_loss": True})
        return problem.advice

    assert "all tokens" in advice() and "all tokens" not in advice(text_column="messages")


def test_an_earlier_adapter_is_continued_in_its_own_form(folder):
    theirs = arguments("base_model=model adapter=lora lora_model_dir=old dataset_name=texts.jsonl")
    (folder / "theirs.yaml").write_text(dump_yaml(theirs))
    keys = convert(folder / "theirs.yaml", folder).keys
    assert keys["from_adapter"] == "old" and "trainable" not in keys


def test_a_default_gives_way_before_a_key_of_the_user(folder):
    (problem,) = problems(folder, OURS | {"objective": "accuracy", "learning_rate": 1e-6})
    assert "mezo" in problem.advice.partition(" Or ")[0]


def test_a_prompt_beside_labels_needs_their_words(folder):
    (problem,) = problems(folder, OURS | {"task": DATA["task"] | {"prompt": "{text} It was"}})
    assert "task.label_words" in problem.advice


def test_a_wrong_value_is_reported_at_the_key_that_the_user_wrote(folder):
    assert {problem.key for problem in problems(folder, OURS | {"lora_r": 0})} == {"lora_r"}
