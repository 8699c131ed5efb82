"""The parts of `zoray doctor` that need no Ray."""

import re
import subprocess
from unittest.mock import create_autospec

import pytest

from launch.doctor import hardware
from launch.doctor.command import doctor
from launch.doctor.machines import Inspector, Machine, _require_equal, _trial_place
from launch.doctor.replicas import TrialProcess, place_replicas
from launch.doctor.report import Report
from launch.doctor.sample import sample_config, with_local_sample
from launch.jobs.job_client import JobServer
from zoray.errors import ConfigError, NumericsError, ResourceError, ZorayError
from zoray.run_file.load import load
from zoray.step.loading.load import load_model


def test_the_report_has_no_secrets(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wJalrXUtnFEMI/K7MDENG")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")
    monkeypatch.setenv("HOME", str(tmp_path))
    token = "hf_" + "x" * 30
    what = f"wJalrXUtnFEMI/K7MDENG and {token} fail at https://me:pass@word@store.example/m?X-Amz-Signature=5e1f: false"
    report = Report()
    report.failed("model", "pod-1", ZorayError(what, where=f"{tmp_path}/m", advice="send Bearer abc.def"))
    text = report.text({"run": f"model {tmp_path}/m"}) + capsys.readouterr().out
    assert not re.search(rf"wJalr|{token}|pass@|word|5e1f|abc\.def|{tmp_path}", text)
    assert all(kept in text for kept in ("store.example/m", "~/m", "false", "pod-1", "1 failed"))


def test_a_worker_removes_its_own_secrets_from_any_error(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "only-on-the-worker")
    with pytest.raises(ZorayError, match=r"AttributeError.*\*\*\*") as caught:
        TrialProcess().call("only-on-the-worker")
    assert "only-on" not in str(caught.value)


def test_only_a_failure_fails_the_report_and_equal_results_share_a_line():
    report = Report()
    for machine in ("a", "b"):
        report.not_run("driver", machine, "no GPU")
    assert not report.has_failed and "a, b: no GPU" in report.text({})
    report.failed("device", "b", ResourceError("It is gone.", advice="plug it in"))
    assert report.has_failed and "it in" in report.text({})


@pytest.mark.parametrize(
    ("rooms", "shards", "expected"),
    [
        ((4, 0, 1), 1, ["a", "c"]),
        ((4, 2), 2, ["aa", "bb"]),
        ((1, 1, 1), 2, ["ab", "ca"]),
        ((2, 2, 2, 2), 4, ["aabb", "ccdd"]),
        ((1, 1), 3, []),
    ],
)
def test_every_machine_with_room_is_in_a_trial_replica(rooms, shards, expected):
    machines = [Machine(name, name, room) for name, room in zip("abcd", rooms, strict=False)]
    placements = place_replicas(machines, shards)
    assert ["".join(machine.name for machine in placement) for placement in placements] == expected


def test_versions_may_differ_in_their_builds_only():
    head = {"zoray": "1 (code a)", "python": "3.11.7", "torch": "2.13.0+cpu"}
    _require_equal({**head, "python": "3.11.9", "torch": "2.13.0+cu126", "triton": "3.7"}, head)
    with pytest.raises(ResourceError, match=r"code b.*code a.*torch 2\.12\.0"):
        _require_equal({**head, "zoray": "1 (code b)", "torch": "2.12.0"}, head)


def test_a_folder_that_is_not_shared_gets_no_file_and_one_that_is_not_writable_fails(tmp_path):
    report = Report()
    with _trial_place(sample_config([f"output_dir={tmp_path}/runs"]), report) as place:
        Inspector().exchange_files(place, "worker")
        assert (tmp_path / place / "worker").exists()
        Inspector().exchange_files(f"{tmp_path}/the same path on another disk", "worker")
    assert not report.has_failed and list(tmp_path.iterdir()) == []
    (tmp_path / "file").touch()
    with _trial_place(sample_config([f"output_dir={tmp_path}/file/runs"]), report) as place:
        assert place is None and report.has_failed


def test_a_cpu_that_gives_other_bits_fails(monkeypatch):
    hardware.check_cpu_update()
    monkeypatch.setattr("zoray.spsa.update.reference.stochastic_round", lambda values, dtype, *_: values.to(dtype))
    with pytest.raises(NumericsError):
        hardware.check_cpu_update()


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        ["method=curvature", "directions=5", "per_direction_batch_size=1"],
        ["method=fzoo", "learning_rate=1e-4", "per_direction_batch_size=1"],
        ["estimator=backprop", "optimizer=muon", "batch_size=4", "per_pass_batch_size=1", "aggregation=median"],
        ["estimator=backprop", "optimizer=adamw", "batch_size=2", "per_pass_batch_size=1"],
    ],
)
def test_a_step_is_timed_with_each_estimator(keys, monkeypatch):
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    process = TrialProcess()
    process.load_for_trial(sample_config(["task.max_length=8", *keys]), 0)
    reply, by_row = process.self_check(b"")
    before = process.checked.worker.replica.digest()
    step, ratio, plain = map(float, re.findall(r"\d[\d.e-]*", process.time_step(reply.header)))
    assert ratio == pytest.approx(step / plain, rel=0.02) and process.checked.worker.replica.digest() != before
    assert by_row is (None if "estimator=backprop" in keys else True)


def test_no_trial_step_spends_a_private_runs_budget(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"text": "a row"}\n')
    keys = [f"task.train={tmp_path}/rows.jsonl", "task.kind=causal_lm", "optimizer=adamw"]
    with pytest.raises(ConfigError, match="budget"):
        doctor(None, [*keys, f"privacy={{epsilon: 3, delta: 1.0e-5, key: {tmp_path}/key}}"])


def test_with_an_address_the_configuration_travels_to_the_head_and_the_status_comes_back(tmp_path, monkeypatch, capsys):
    path = tmp_path / "run.yaml"
    path.write_text("""{model: m, max_steps: 9, task: {kind: causal_lm, train: t, prompt: "it's $HOME `{a}`"}}""")
    server = create_autospec(JobServer, instance=True)
    server.follow.return_value = ["failed   device"]
    server.job.return_value = {"driver_exit_code": 7}
    monkeypatch.setattr("launch.doctor.command.JobServer", lambda address: server)
    with pytest.raises(SystemExit, match="7"):
        doctor(str(path), ["gpus_per_replica=1"], "http://head:8265")
    assert "failed   device" in capsys.readouterr().out
    command = server.submit.call_args.args[0].replace("zoray doctor", "cat")
    (tmp_path / "sent.yaml").write_bytes(subprocess.check_output(["sh", "-c", command]))
    assert load(tmp_path / "sent.yaml") == load(path, ["gpus_per_replica=1"])


def test_any_shard_can_write_the_sample(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("torch.distributed.is_initialized", lambda: True)
        patch.setattr("torch.distributed.get_rank", lambda: 1)
        config = with_local_sample(sample_config(["optimizer=adamw"]))
    assert config.peak_rate > 0 and load_model(config).config.hidden_size == 128
