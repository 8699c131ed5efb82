"""A program's calls share one loaded model, in a child process that ends when it is closed."""

import gc
import pickle
from unittest.mock import Mock, patch

import psutil
import pytest

import zoray
from launch.program import kept, loaded
from launch.results import predictor
from launch.results.predictor import Predictor
from tests.support.run_builder import build_run
from zoray.errors import ConfigError, RunError

pytestmark = pytest.mark.slow

GREEDY = {"max_tokens": 4, "temperature": 0}


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    task = {"prompt": "{text}", "text_column": "text"}
    return build_run(tmp_path_factory.mktemp("run"), task=task, optimizer="adamw", learning_rate=0.05, max_steps=2)


def test_the_model_is_loaded_again_only_for_other_weights(built, monkeypatch, tmp_path):
    steps = []
    monkeypatch.setattr(loaded, "Predictor", lambda *stored: steps.append(stored[-1]) or Predictor(*stored))
    calls = loaded.Loaded()
    run = built.folder.address
    (tmp_path / "other.jsonl").write_text('{"text": "a warm end"}\n')
    first = calls.evaluate(run, [], 2)
    (completion,) = calls.generate(run, [], ["a good film"], 2, GREEDY)
    (row,) = calls.predict(run, [], ["a good film"], 2, max_new_tokens=4)
    assert row["completion"] == completion.strip()
    assert calls.evaluate(run, [f"task.eval={tmp_path / 'other.jsonl'}"], 2)["count"] == 1
    with patch(
        "zoray.model.forward.self_check.probers.evaluator", side_effect=AssertionError("the model is checked again")
    ):
        again = calls.evaluate(run, [], 2)
    assert again == first and first["loss"] == pytest.approx(built.evaluations[2].loss)
    assert calls.evaluate(run, [], 0)["loss"] == pytest.approx(built.evaluations[0].loss)
    assert steps == [2, 0] and not calls.is_spent
    for step, free in enumerate((2**40, 2**30)):
        monkeypatch.setattr(predictor, "free_bytes", lambda _, free=free: free)
        calls.evaluate(run, [], step)
        assert calls.leaves_room == (free == 2**40)


def test_calls_leave_no_file_open(built):
    calls = loaded.Loaded()
    run = built.folder.address
    counts = []
    for _ in range(3):
        calls.generate(run, [], ["a good film"], 2, GREEDY)
        calls.predict(run, [], ["a good film"], 2, max_new_tokens=1)
        with pytest.raises(RunError):
            calls.predict(run, [], ["a good film"], 9)
        gc.collect()
        counts.append(psutil.Process().num_fds())
    assert counts[2] <= counts[1]


def test_idle_models_give_way_to_training_and_when_memory_is_short(built, monkeypatch, tmp_path):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path))
    children = []
    leaves_room = iter([True, False, True])

    def answering(mailbox, _):
        mailbox.put("answer", kept.Reply({}, is_last=False, leaves_room=next(leaves_room)))
        children.append(Mock())
        return children[-1]

    monkeypatch.setattr(kept, "Child", answering)
    runs = [zoray.open(built.folder.address) for _ in range(3)]
    for run, ended in zip(runs, ([False], [False, False], [True, True, False]), strict=True):
        run.evaluate()
        assert [child.end.called for child in children] == ended
    with pytest.raises(ConfigError):
        zoray.train(model=object())
    assert children[2].end.called


@pytest.mark.release
def test_the_process_stays_until_it_is_closed_or_dropped(built, monkeypatch, tmp_path):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path))
    others = set(psutil.Process().children())

    def children():
        return set(psutil.Process().children()) - others

    with zoray.open(built.folder.address) as run:
        text = run.generate("a good film", step=2, max_new_tokens=4)
        (process,) = children()
        with pytest.raises(ConfigError, match="max_new_tokens"):
            run.generate("a good film", step=2, max_new_tokens=-1)
        with pytest.raises(RunError, match="no step 9"):
            run.generate("a good film", step=9)
        assert run.generate(["a dog", "a good film"], step=2, max_new_tokens=4)[1] == text
        assert run.predict(["a good film"], step=2, max_new_tokens=4)[0]["completion"] == text.strip()
        assert children() == {process} and pickle.loads(pickle.dumps(run._kept))
    assert not children()
    assert run.generate("a good film", step=2, max_new_tokens=4) == text and children()
    del run
    gc.collect()
    assert not children() and not list((tmp_path / "calls").iterdir())
