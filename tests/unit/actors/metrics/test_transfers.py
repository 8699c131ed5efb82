"""The time that passes wait for weights or activations is shown apart from computing, and gets true advice."""

import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from actors.metrics.status import Split
from actors.replica.transfer_meter import TransferMeter
from actors.transport import records
from actors.transport.records import Transfers
from launch.terminal.view import facts
from tests.support.journal import journal_of
from zoray.run_file.load import with_memory
from zoray.schema import RunConfig

SPSA = {"trainable": "calibrated"}
ADAMW = {"optimizer": "adamw"}


def config(**keys):
    usual = {"model": "m", "max_steps": 900, "replicas": 1, "task": {"kind": "causal_lm", "train": "t"}}
    return RunConfig.model_validate(usual | keys)


def reports(kind, share, seconds=20, can_be_cut=True, of_link=0.0):
    waited = round(share * seconds * 1e6)
    report = Transfers(kind, 1000 * (kind == "pipeline"), seconds * 10**6, waited, can_be_cut, round(of_link * waited))
    return [report] * (1 if kind == "streamed" else 2)


def test_waiting_is_its_own_part_of_a_step(tmp_path):
    journal = journal_of(tmp_path)
    journal.transferred(reports("pipeline", 0.1), config(**SPSA))
    journal.transferred(reports("pipeline", 0.3), config(**SPSA))
    shown = dict(facts(replace(journal.progress, loss=1.0, split=Split(total=11, probe=10, wait=1))))
    assert "compute 8.000, transfer 2.000" in shown["step"]
    assert "20%" in shown["transfers"] and "activations" in shown["exchanged"]
    metric = journal.exporter.registry.get_sample_value
    assert metric("zoray_transfer_wait_ratio", {"run": "r"}) == 0.2
    assert metric("zoray_activation_bytes_total", {"run": "r"}) == 4000
    assert metric("zoray_gathered_bytes_total", {"run": "r"}) == 0
    assert not journal.progress.warnings


@pytest.mark.parametrize(
    ("keys", "reported", "advised"),
    [
        (SPSA, reports("zero3", 0.3), "pipeline"),
        (SPSA, reports("zero3", 0.3, can_be_cut=False), "streamed"),
        ({"trainable": "full", "find_rate": True}, reports("zero3", 0.9), "streamed"),
        (ADAMW, reports("zero3", 0.3), "pipeline"),
        (ADAMW | {"batch_size": 1}, reports("zero3", 0.3), "streamed"),  # a pipeline would wait half of the time
        (ADAMW, reports("zero3", 0.9), "pipeline"),
        (ADAMW, reports("pipeline", 0.5), "zero3"),
        (SPSA, reports("streamed", 0.5), "pipeline"),
    ],
)
def test_much_waiting_is_told_once_with_a_kind_that_the_run_can_have(keys, reported, advised, tmp_path):
    journal = journal_of(tmp_path)
    for _ in range(2):
        journal.transferred(reported, config(**keys))
    (warning,) = journal.progress.warnings
    assert with_memory(config(**keys), re.search("memory='(.*?)'", warning)[1]).memory.kind == advised


def test_a_pipeline_that_waits_to_be_filled_is_advised_more_passes(tmp_path):
    journal = journal_of(tmp_path)
    journal.transferred(reports("pipeline", 0.33), config(**SPSA, replicas=2, memory={"kind": "pipeline", "shards": 2}))
    (warning,) = journal.progress.warnings
    assert "--grow" in warning and "zero3" not in warning


@pytest.mark.parametrize("keys", [SPSA, ADAMW | {"per_pass_batch_size": 4}])
def test_a_slow_link_is_told_from_too_few_passes(keys, tmp_path):
    run = config(**keys, replicas=2, memory={"kind": "pipeline", "shards": 2})
    for of_link, is_slow in ((0.02, False), (0.5, True)):
        journal = journal_of(tmp_path)
        journal.transferred(reports("pipeline", 0.33, of_link=of_link), run)
        (warning,) = journal.progress.warnings
        assert ("link is slow" in warning, "--grow" in warning) == (is_slow, not is_slow)


def test_advice_rests_on_more_than_a_moment_and_on_the_present_kind(tmp_path):
    journal = journal_of(tmp_path)
    journal.transferred(reports("zero3", 0.9, seconds=1), config(**SPSA))
    journal.transferred(reports("pipeline", 0.2), config(**SPSA))
    assert journal.progress.transfer_share == 0.2 and not journal.progress.warnings


def test_only_waits_within_passes_count_and_each_only_once():
    store = SimpleNamespace(waited_seconds=5.0, link_seconds=1.0, activation_bytes=7)
    meter = TransferMeter(Transfers("pipeline"))
    with meter.timing(store):
        store.waited_seconds += 2
        store.link_seconds += 1
    store.waited_seconds += 1
    first = meter.take(store)
    assert (first.activation_bytes, first.waited_microseconds, first.link_microseconds) == (7, 2_000_000, 1_000_000)
    assert meter.take(store) == Transfers("pipeline")


def test_a_guest_cannot_report_negative_counts():
    data = records.write_reply(records.ProcessReport({}, None, (), Transfers("pipeline", -1)))
    with pytest.raises(records.MalformedRecord):
        records.read_value(data, records.ProcessReport)
