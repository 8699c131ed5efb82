"""A new run on this machine shares the physical cores that it may use. All other runs keep their threads."""

import json

import pytest

from launch.training import repeat, train
from tests.support.paths import MODEL
from tests.support.run_builder import build_run, write_config
from zoray.system import cpus, devices


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A function that lets this process use some CPUs of 12 cores with two threads each, and writes further files."""
    root = tmp_path / "root"
    monkeypatch.setattr(cpus, "_ROOT", root)
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    siblings = "sys/devices/system/cpu/cpu{}/topology/thread_siblings_list"

    def make(allowed=range(24), files=()):
        monkeypatch.setattr("os.sched_getaffinity", lambda _: set(allowed), raising=False)
        topology = {siblings.format(cpu): f"{cpu % 12},{cpu % 12 + 12}\n" for cpu in range(24)}
        for name, text in (topology | dict(files)).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)

    return make


V2 = {"proc/self/cgroup": "0::/pod/job\n", "sys/fs/cgroup/pod/job/cpu.max": "max 100000\n"}
V1 = {"proc/self/cgroup": "4:memory:/a\n2:cpu,cpuacct:/docker/a\n", "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n"}


@pytest.mark.parametrize(
    ("allowed", "files", "cores"),
    [
        (range(24), V2, 12),
        ([0, 1, 12, 13, 14], {}, 3),
        (range(24), V2 | {"sys/fs/cgroup/pod/cpu.max": "450000 100000\n"}, 4),
        (range(24), V2 | {"sys/fs/cgroup/cpu.max": "50000 100000\n"}, 1),
        (range(24), V1 | {"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "600000\n"}, 6),
        (range(24), V1 | {"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n"}, 12),
    ],
)
def test_cores_are_counted_within_the_affinity_and_the_quota(machine, allowed, files, cores):
    machine(allowed, files)
    assert cpus.physical_cores() == cores


@pytest.mark.parametrize(
    ("line", "folder", "limit", "used"),
    [("0::", "", "memory.max", "anon"), ("4:memory:", "memory/", "memory.limit_in_bytes", "total_rss")],
)
def test_free_memory_is_within_the_limit_of_the_job_above_this_process(machine, line, folder, limit, used):
    job = f"sys/fs/cgroup/{folder}slurm/job"
    files = {f"{job}/{limit}": "1000\n", f"{job}/memory.stat": f"{used} 300\n", f"{job}/step/{limit}": "max\n"}
    machine(files={"proc/self/cgroup": f"{line}/slurm/job/step\n", **files})
    assert devices.free_host_bytes() == 700


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "environment", "threads", "is_said"),
    [
        ([], {}, 6, True),
        (["replicas=5"], {}, 2, True),
        (["replicas=13"], {}, 1, True),
        (["replicas=1", "memory={kind: zero3, shards: 4}"], {}, 3, True),
        ([], {"OMP_NUM_THREADS": "4"}, 4, True),
        (["threads_per_replica=1"], {}, 1, False),
        (["gpus_per_replica=1"], {}, 1, False),
        ([], {"RAY_ADDRESS": "auto"}, 1, False),
    ],
)
def test_a_new_run_records_and_prints_its_threads(
    machine, keys, environment, threads, is_said, tmp_path, monkeypatch, capsys
):
    machine()
    recorded = []
    monkeypatch.setattr("launch.runtime.gpus.apart", lambda *_: 0)  # there is no cluster to count GPUs on
    monkeypatch.setattr(train, "check_machine", lambda config: None)
    monkeypatch.setattr(train, "_run", lambda folder, config, *_, **__: recorded.extend([folder.config(), config]))
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    train.train.__wrapped__(str(write_config(tmp_path)), keys)
    assert [config.threads_per_replica for config in recorded] == [threads] * 2
    assert (f"threads_per_replica is not given: {threads}" in capsys.readouterr().out) == is_said


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "threads"), [([], 3), (["threads_per_replica=2"], 2)])
def test_a_run_that_is_started_again_keeps_its_threads(machine, keys, threads, tmp_path, monkeypatch):
    machine()
    run = build_run(tmp_path, max_steps=1, threads_per_replica=3)
    continued = []
    monkeypatch.setattr(repeat, "continue_run", lambda folder, config: continued.append(config.threads_per_replica))
    repeat.train_or_resume(str(write_config(tmp_path, base=run.config.model, max_steps=1)), keys)
    assert continued == [threads]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "replicas", "threads"),
    [
        (["batch_size=4"], 1, 12),
        (["batch_size=8"], 2, 6),
        (["batch_size=4", "replicas=2"], 2, 6),
        (["batch_size=4", "grow=replicas"], 2, 6),
        (["batch_size={0: 4, 1: 8}"], 2, 6),
    ],
)
def test_a_step_of_one_pass_gets_one_replica_with_all_cores(machine, keys, replicas, threads, tmp_path, monkeypatch):
    machine()
    recorded = []
    monkeypatch.setattr(train, "check_machine", lambda config: None)
    monkeypatch.setattr(train, "_run", lambda folder, *_, **__: recorded.append(folder.config()))
    (tmp_path / "rows.jsonl").write_text('{"text": "some words"}\n' * 20)
    task = {"kind": "causal_lm", "train": str(tmp_path / "rows.jsonl"), "max_length": 16}
    run_file = {"model": str(MODEL), "task": task, "optimizer": "adamw", "max_steps": 2}
    (tmp_path / "run.yaml").write_text(json.dumps(run_file | {"output_dir": str(tmp_path / "runs")}))
    train.train.__wrapped__(str(tmp_path / "run.yaml"), keys)
    assert [(config.replicas, config.threads_per_replica) for config in recorded] == [(replicas, threads)]
