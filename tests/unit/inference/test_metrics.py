"""`task.metrics`: runs with the real coordinator and replicas, and what the commands then show."""

import json
import math
from contextlib import contextmanager
from dataclasses import asdict
from functools import cache
from statistics import fmean
from unittest.mock import patch

import pytest
from pydantic import TypeAdapter

from actors.metrics.exporter import Exporter
from actors.metrics.page.data import run_data
from actors.metrics.record import RecordReader
from actors.metrics.status import Progress, RunStatus
from actors.protocol.messages import Item, Reply
from actors.protocol.wire import decode_reply, encode_reply, encode_request
from actors.replica.actor import ReplicaActor
from launch.cli import app
from launch.joining.code import find_code
from launch.program.arguments import as_arguments
from launch.program.loaded import Loaded
from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.results.predict import predict_rows
from launch.stored.code import stored_keys
from launch.stored.summary import as_listed, stored_status
from launch.terminal.outcome import best_of_run, outcome
from launch.training.train import train
from tests.support import metric_functions
from tests.support.paths import MODEL
from tests.support.without_ray import _shards, end_shards, without_ray
from zoray.errors import ConfigError, NumericsError, ZorayError
from zoray.ledger.evaluation import Evaluation, MetricSums
from zoray.run.folder import RunFolder
from zoray.run.interim import has_interim_evaluations
from zoray.run.retention import best_step
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.step.records import Kind
from zoray.system import strict_json

OURS = "tests.support.metric_functions:"
METRICS = [f"{OURS}fingerprint", f"{OURS}sees_its_row", "zoray.rewards:overlap"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token if m.role == 'assistant' }}\n{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
CHATS = {"kind": "causal_lm", "text_column": "messages", "chat_template": TEMPLATE}
REWARD = {"kind": "reward", "prompt": "{messages[:-1]}", "reward": "tests.support.reward_functions:variety"}
REWARD |= {"chat_template": TEMPLATE, "max_length": 128}
PAIRS = {"kind": "multiple_choice", "prompt": "{question}", "choices": ["right", "wrong"], "answer": "right"}
LORA = {"trainable": {"lora": {"r": 2}}, "learning_rate": 1e-2}
ADAMW = LORA | {"optimizer": "adamw", "batch_size": 4, "per_pass_batch_size": 2}
SPSA = {"directions": 4, "directions_per_pass": 2, "per_direction_batch_size": 2}
RECIPES = {
    "adamw": ADAMW | {"task": CHATS},
    "calibrated": SPSA | {"trainable": {"calibrated": {"examples": 8}}, "task": CHATS},
    "delay": ADAMW | {"delay": 1, "task": {"kind": "causal_lm", "prompt": "{question}", "text_column": "right"}},
    "dpo": ADAMW | {"loss": "dpo", "task": PAIRS},
    "generation": SPSA
    | LORA
    | {"method": "mezo", "task": {"kind": "generation", "prompt": "{question}", "answer": "right"}},
    "evolution": SPSA | LORA | {"method": "evolution", "task": REWARD},
    "policy gradient": ADAMW | {"task": REWARD | {"max_new_tokens": 6, "samples": 2}},
    "calibrated reward": SPSA | {"trainable": {"calibrated": {"examples": 8}}, "task": REWARD | {"max_new_tokens": 6}},
}
HELD_OUT = range(100, 106)


def row_of(number):
    question = f"What is {number} plus one?"
    right = f"It is {number + 1}."
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": right}]
    return {"messages": messages, "question": question, "right": right, "wrong": "No idea.", "number": number}


def run_file(place, recipe="adamw", metrics=METRICS, held_out=HELD_OUT, **keys):
    data = {"train": place / "train.jsonl", "eval": place / "eval.jsonl"}
    for path, numbers in zip(data.values(), (range(16), held_out), strict=True):
        path.write_text("".join(json.dumps(row_of(number)) + "\n" for number in numbers))
    usual = {"model": str(MODEL), "max_steps": 4, "eval_steps": 2, "replicas": 1, "threads_per_replica": 1}
    keys = usual | {"output_dir": str(place), "run_name": "run"} | RECIPES[recipe] | keys
    keys["task"] = {name: str(path) for name, path in data.items()} | keys["task"] | {"metrics": list(metrics)}
    (place / "run.yaml").write_text(dump_yaml(keys))
    return place / "run.yaml"


def trained(place, *arguments, **keys):
    with without_ray():
        train(str(run_file(place, *arguments, **keys)), [])
    return RunFolder(place / "run")


def ended(place, *arguments, **keys):
    """As `trained`, but the run may end worse than it began: two steps change a score of many rows by chance."""
    try:
        trained(place, *arguments, **keys)
    except NumericsError as error:
        assert "ends clearly worse" in str(error)
    return RunFolder(place / "run")


def commits_of(folder):
    """Return the hash of the last commit, which covers the header and all others."""
    with folder.open_ledger() as ledger:
        return ledger.hash_before(ledger.next_step), ledger.next_step


def scores_of(folder, name="fingerprint"):
    return {row["step"]: row[f"metrics/{name}"] for row in folder.rows("evaluations")}


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return cache(lambda recipe, *metrics: trained(tmp_path_factory.mktemp(recipe), recipe, metrics))


@pytest.fixture(scope="module")
def shards():
    yield
    end_shards()


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("recipe", RECIPES)
def test_any_recipe_is_scored_and_trains_the_same(recipe, runs):
    scored = runs(recipe, *METRICS)
    assert scores_of(scored, "sees_its_row") == {0: 1.0, 2: 1.0, 4: 1.0}
    assert commits_of(scored) == commits_of(runs(recipe))


@pytest.mark.slow
def test_the_scores_are_those_of_the_predictions(runs):
    run = runs("adamw", *METRICS)
    scores = scores_of(run)
    assert scores[0] != scores[4]
    for step in (0, 4):
        rows = predict_rows(run.address, list(map(row_of, HELD_OUT)), step, [], max_new_tokens=64)
        answers = [row["completion"] for row in rows]
        assert scores[step] == pytest.approx(fmean(metric_functions.fingerprint(answers)))


@pytest.mark.slow
def test_a_run_on_rewards_scores_the_same_model_as_a_run_on_chats(runs):
    assert scores_of(runs("evolution", *METRICS))[0] == scores_of(runs("adamw", *METRICS))[0]


@pytest.mark.release
def test_a_run_on_rewards_begins_with_the_score_of_the_run_that_it_continues(runs, tmp_path):
    old = runs("adamw", *METRICS)
    path = run_file(tmp_path, "calibrated reward", from_run=old.address, task=REWARD, max_steps=1, epsilon=0.5)
    path.write_text(path.read_text().replace(f"model: {MODEL}\n", ""))
    with without_ray():
        train(str(path), [])
    assert scores_of(RunFolder(tmp_path / "run"))[0] == scores_of(old)[best_of_run(old, 4)] != scores_of(old)[0]
    assert [row.get("continued") for row in RunFolder(tmp_path / "run").rows("evaluations")] == [True, None]
    assert not any("continued" in row for row in old.rows("evaluations"))


@pytest.mark.release
def test_a_function_gets_the_same_reference_as_a_reward_and_as_a_score(tmp_path):
    name = f"{OURS}sees_its_row"
    run = trained(tmp_path, "policy gradient", [name], task=REWARD | {"reward": [REWARD["reward"], name]}, max_steps=1)
    assert run.last("steps")[f"reward/{name}"] == scores_of(run, "sees_its_row")[1] == 1


@pytest.mark.slow
def test_a_program_gives_a_function_itself_and_a_guest_is_asked_to_trust_it(runs, tmp_path):
    run = runs("adamw")
    keys = {"task": {"metrics": [lambda answers, number: [one / 100 for one in number]]}}
    overrides = as_arguments(keys, stored_keys(run), None, tmp_path / "inputs").overrides
    scores = Loaded().evaluate(run.address, overrides, 4)
    assert scores["metrics/metrics"] == scores["base/metrics/metrics"] == pytest.approx(fmean(HELD_OUT) / 100)
    assert scores["accuracy"] is None
    code = find_code(run.config(overrides).model_dump(mode="json"))
    assert code.names == ["task.metrics: pickled:metrics"] and code.files


def _without_room():
    patch("zoray.shards.zero3._SHARE_FOR_WHOLE", 0).start()


@contextmanager
def _cramped():
    for process, _ in _shards():
        process.submit(_without_room).result()
    yield
    end_shards()


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "recipe"),
    [
        ("zero3", "adamw"),
        ("zero3", "calibrated reward"),
        ("pipeline", "adamw"),
        ("streamed", "policy gradient"),
    ],
)
def test_other_weight_stores_give_the_same_scores_and_train_the_same(kind, recipe, shards, tmp_path_factory):
    """Of 70 rows, each of two shards gets a group."""
    memory = {"kind": kind, "shards": 1 if kind == "streamed" else 2}
    keys = {"held_out": range(100, 170), "max_steps": 2, "eval_steps": 1}
    resident = ended(tmp_path_factory.mktemp("resident"), recipe, **keys)
    unscored = ended(tmp_path_factory.mktemp("unscored"), recipe, [], memory=memory, **keys)
    scored = ended(tmp_path_factory.mktemp("scored"), recipe, memory=memory, **keys)
    assert scores_of(scored) == scores_of(resident) and commits_of(scored) == commits_of(unscored)


@pytest.mark.release
def test_shards_without_room_for_the_model_generate_together(shards, runs, tmp_path):
    with _cramped():
        sharded = trained(tmp_path, memory={"kind": "zero3", "shards": 2})
    assert "gathers the weights for each token" in sharded.log.read_text()
    assert scores_of(sharded) == scores_of(runs("adamw", *METRICS))


@pytest.mark.slow
def test_a_score_is_shown_everywhere(runs, tmp_path):
    run = runs("adamw", *METRICS)
    scores = scores_of(run)
    text = f"fingerprint {scores[4]:.4f}"
    status = stored_status(run)
    listed = as_listed(run, status)
    assert text in run.log.read_text() and text in outcome(run, 4)[0] and text in listed["held_out"]
    assert listed["held_out_metrics"]["fingerprint"] == scores[4]
    assert run_data(RecordReader(run), status, [], False)["evaluations"]["metrics/fingerprint"] == [*scores.values()]
    export(run.address, str(tmp_path / "export"), 4, False, "runs")
    assert text in (tmp_path / "export/README.md").read_text().partition("```")[0]


@pytest.mark.slow
def test_eval_scores_a_finished_run_beside_its_base_model(runs, capsys):
    scores = scores_of(runs("adamw", *METRICS))
    unscored = runs("adamw")
    capsys.readouterr()
    evaluate(unscored.address, 4, True, "runs", [f"task.metrics=[{METRICS[0]}]"])
    result = json.loads(capsys.readouterr().out)
    assert (result["base/metrics/fingerprint"], result["metrics/fingerprint"]) == (scores[0], scores[4])
    assert result["correct"] is None and result["score"] is None


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["adamw", "evolution"])
def test_a_run_stores_strict_json_and_no_accuracy(recipe, runs):
    run = runs(recipe, *METRICS)
    texts = [path.read_text() for path in run.path.rglob("*.json")]
    for text in [*texts, *(line for path in run.path.rglob("*.jsonl") for line in path.read_text().splitlines())]:
        json.loads(text, parse_constant=pytest.fail)
    assert not {"accuracy", "correct", "score"} & run.last("evaluations").keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["broken", "needs_table", "no_list", "absent"])
def test_a_function_that_fails_is_named_before_step_0(name, tmp_path):
    with pytest.raises(ZorayError, match=name) as raised:
        trained(tmp_path, metrics=[OURS + name])
    assert "task.metrics" in str(raised.value) and not (tmp_path / "run/ledger").exists()


@pytest.mark.slow
def test_a_function_that_fails_later_loses_only_its_score(runs, tmp_path):
    run = trained(tmp_path, metrics=[f"{OURS}breaks", METRICS[0]])
    assert scores_of(run, "breaks") == {0: 0.5, 2: None, 4: None}
    assert scores_of(run) == scores_of(runs("adamw", *METRICS)) and commits_of(run) == commits_of(runs("adamw"))
    assert "the database has gone" in run.log.read_text() and best_of_run(run, 4) == 4


@pytest.mark.slow
def test_a_private_run_scores_only_public_rows(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    privacy = {"epsilon": 8.0, "delta": 1e-5, "key": str(tmp_path / "key")}
    with pytest.raises(ConfigError, match="public_eval"):
        load(run_file(tmp_path, privacy=privacy))
    app(["keygen", privacy["key"]], standalone_mode=False)
    run = trained(tmp_path, "delay", [f"{OURS}breaks", *METRICS[1:]], delay=0, privacy=privacy | {"public_eval": True})
    assert scores_of(run, "sees_its_row") == {0: 1.0, 2: 1.0, 4: 1.0}
    assert "the score breaks is lost" in run.log.read_text() and "the database" not in run.log.read_text()
    for line in run.lines("steps"):
        assert json.loads(line, parse_constant=pytest.fail)["loss"] is None
    assert run_data(RecordReader(run), stored_status(run), [], False)["evaluations"]["metrics/breaks"][0] == 0.5


def replica_of(config, place):
    actor = ReplicaActor()
    actor.load("r0", config, str(place))
    reply = actor.handshake(actor.make_trainable_file())
    actor.join(reply.header, bytes(32), {})
    return actor, reply


def evaluated(actor, part):
    item = Item(Kind.EVAL, 0, part)
    return decode_reply("r0", item, actor.work(encode_request(item))).payload


@pytest.mark.slow
def test_the_cost_is_bounded_and_trained_rows_are_left_out(tmp_path):
    held_out = [*range(12), *range(100, 112)]
    keys = {"held_out": held_out, "max_eval_samples": 8, "eval_steps": None}
    config = load(run_file(tmp_path, **keys))
    actor, reply = replica_of(config, tmp_path)
    numbers = [episode.cells["number"] for episode in actor.loaded.metrics._episodes]
    assert len(numbers) == 8 and min(numbers) >= 100
    total = Evaluation.total(evaluated(actor, part) for part in range(reply.eval_batches))
    assert [sums.count for sums in total.metrics] == [8] * len(METRICS)
    assert has_interim_evaluations(config) and reply.eval_tokens > actor.loaded.task.eval_tokens + 8 * 64


@pytest.mark.slow
def test_a_site_lets_out_only_the_sums_over_all_rows(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    sites = {"a": {"train": str(tmp_path / "train.jsonl"), "eval": str(tmp_path / "eval.jsonl")}}
    task = CHATS | {"train": None, "eval": None}

    def config(*metrics):
        path = run_file(tmp_path, metrics=metrics, sites=sites, task=task, held_out=range(100, 170))
        path.write_text("".join(line for line in path.read_text().splitlines(True) if not line.endswith(": null\n")))
        return load(path).at_site("a")

    with pytest.raises(ConfigError, match="broken") as raised:
        replica_of(config(f"{OURS}broken"), tmp_path)
    assert "It is" not in str(raised.value) and "It is" in (tmp_path / "cache/logs/replicas.log").read_text()
    actor, _ = replica_of(config(f"{OURS}breaks", f"{OURS}sees_its_row"), tmp_path)
    breaks, sees = evaluated(actor, 0).metrics
    assert breaks.mean is None and (sees.mean, sees.count) == (1.0, 70)
    assert not actor.report().warnings and "the database" in (tmp_path / "cache/logs/replicas.log").read_text()


@pytest.mark.parametrize(
    ("task", "metrics", "cause"),
    [
        (CHATS, ["exact"], "does not name a function"),
        (CHATS, METRICS[:1] * 2, "twice"),
        (CHATS | {"eval": None}, METRICS, "held-out rows"),
        ({"kind": "classification", "text_column": "question", "label_column": "number"}, METRICS, "classification"),
        (REWARD | {"tools": [f"{OURS}broken"], "max_length": 200}, METRICS, "episodes"),
    ],
)
def test_metrics_that_cannot_work_are_refused(task, metrics, cause, tmp_path):
    with pytest.raises(ConfigError, match=cause):
        load(run_file(tmp_path, metrics=metrics, task=task))


def table_of(place, scores, losses):
    folder = RunFolder(place)
    (place / "metrics").mkdir()
    for step, (score, loss) in enumerate(zip(scores, losses, strict=True)):
        first = MetricSums("first", failed=1) if score is None else MetricSums("first", score, score**2, 1)
        evaluation = Evaluation(loss, loss**2, 1, metrics=(first, MetricSums("second", -loss, loss**2, 1)))
        folder.append("evaluations", {"step": step, "data": "d", **evaluation.columns()})
    return folder


@pytest.mark.parametrize(
    ("scores", "best"), [([0, 0.9, 0.5, 0.6], 1), ([0, None, 0.7, 0.6], 2), ([0, 0.9, 0.5, None], 3)]
)
def test_the_first_score_chooses_the_best_step_unless_the_last_step_has_lost_it(scores, best, tmp_path):
    assert best_step(table_of(tmp_path, scores, [3.0, 2.0, 1.5, 1.0]), 3, None) == (best, "")


def test_a_figure_that_is_not_finite_is_stored_as_null_and_read_as_nan(tmp_path):
    folder = table_of(tmp_path, [0.5], [math.inf])
    folder.append("steps", {"step": 0, "loss": math.nan})
    for table in ("steps", "evaluations"):
        assert json.loads(next(folder.lines(table)), parse_constant=pytest.fail)["loss"] is None
        assert math.isnan(folder.last(table)["loss"])
    assert math.isnan(Evaluation.of_row(folder.last("evaluations")).loss)


@pytest.mark.parametrize("class_counts", [None, ((0, 1, 2),)])
def test_scores_travel_without_their_names_and_an_absent_accuracy_stays_absent(class_counts):
    item = Item(Kind.EVAL, 0)
    sums = Evaluation(
        1.0, 1.0, 2, class_counts=class_counts, metrics=(MetricSums("", 1.5, 2.0, 2), MetricSums(failed=2))
    )
    data = encode_reply(Reply("r0", item, sums))
    assert decode_reply("r0", item, data).payload == sums
    for length in range(1, 83):
        with pytest.raises(ZorayError):
            decode_reply("r0", item, data[:length])


def test_prometheus_has_each_score_until_it_is_lost():
    exporter = Exporter("run", "model", 4)
    for sums in (MetricSums("exact", 0.0, 0.0, 4), MetricSums("exact", 3.0, 3.0, 4), MetricSums("exact", failed=4)):
        exporter.evaluated(Evaluation(1.0, 1.0, 4, metrics=(sums,)))
        assert exporter.registry.get_sample_value("zoray_eval_metric", {"run": "run", "function": "exact"}) == sums.mean


def test_a_status_with_nan_is_strict_json_and_comes_back_as_it_was():
    last = Evaluation(math.inf, math.nan, 1, metrics=(MetricSums("exact", 1.0, 1.0, 1),))
    text = strict_json.dumps_exactly(asdict(RunStatus("run", "running", 1, (), Progress(1, 2, last=last), {})))
    json.loads(text, parse_constant=pytest.fail)
    assert repr(TypeAdapter(RunStatus).validate_json(text).progress.last) == repr(last)
