"""A run whose file names no GPUs takes those that are there."""

import json
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from typer.testing import CliRunner

from actors.cluster import node_types
from launch.cli import app
from launch.jobs.cluster_gpus import keys_on_cluster
from launch.runtime import gpus, preflight
from launch.runtime.gpus import RunFileHere, local_gpus
from launch.training.repeat import NamedRun
from tests.support.paths import MODEL
from tests.support.render import render
from tests.support.run_builder import build_run
from zoray.errors import ConfigError, ResourceError
from zoray.run_file.load import load
from zoray.system import devices

TWO_SHARDS = "memory={kind: zero3, shards: 2}"
FOUR_PASSES = "batch_size=8", "per_pass_batch_size=2"


@pytest.fixture
def run_file(tmp_path):
    (tmp_path / "train.jsonl").write_text('{"text": "a good film"}\n' * 32)
    keys = {"model": str(MODEL), "task": {"train": "train.jsonl"}, "optimizer": "adamw", "max_steps": 2}
    (tmp_path / "run.yaml").write_text(json.dumps(keys))
    return str(tmp_path / "run.yaml")


@pytest.fixture
def machine(monkeypatch):
    """Return a function that gives this machine a number of GPUs, and ample memory."""
    monkeypatch.setattr(preflight, "free_host_bytes", lambda: 1 << 40)
    return lambda count: monkeypatch.setattr(gpus, "local_gpus", lambda: count)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "keys", "taken", "replicas"),
    [
        (0, [], 0, 2),
        (1, [], 1, 1),
        (3, [], 1, 3),
        (8, [], 1, 4),
        (8, ["delay=1"], 1, 8),
        (8, ["replicas=6"], 1, 6),
        (8, ["gpus_per_replica=0"], 0, 2),
        (2, ["gpus_per_replica=0.5"], 0.5, 4),
        (3, ["accelerator_type=L4"], 1, 3),
        (3, [TWO_SHARDS], 1, 1),
        (8, [TWO_SHARDS], 1, 2),
    ],
)
def test_a_local_run_takes_a_gpu_for_each_process_that_has_work(count, keys, taken, replicas, machine, run_file):
    machine(count)
    config = RunFileHere(run_file, [*FOUR_PASSES, *keys]).complete()
    assert (config.gpus_per_replica, config.replicas) == (taken, replicas)
    assert config == load(run_file, [*FOUR_PASSES, *keys, f"gpus_per_replica={taken}", f"replicas={replicas}"])


def test_default_replicas_fit_into_the_hosts_memory(machine, run_file, monkeypatch):
    machine(8)
    monkeypatch.setattr(preflight, "free_host_bytes", lambda: 1)
    assert RunFileHere(run_file, FOUR_PASSES).complete().replicas == 1


def test_too_few_gpus_for_the_shards_are_said_before_the_data_are_read(machine, run_file, caplog):
    machine(1)
    file = RunFileHere(run_file, [TWO_SHARDS])
    assert "memory.shards" in caplog.text and "CPUs" in caplog.text
    assert not file.complete().gpus_per_replica


@pytest.mark.parametrize("key", ["memory=[1]", "memory.shards=many", "gpus_per_replica=some", "gpus_per_replica=-1"])
def test_a_wrong_key_is_still_named(key, machine, run_file):
    machine(2)
    with pytest.raises(ConfigError) as error:
        RunFileHere(run_file, [key])
    assert key.partition("=")[0] in str(error.value)


def test_gpus_that_torch_cannot_use_are_left_with_the_cause(monkeypatch, caplog):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(gpus, "driver_cuda_version", lambda: (11, 4))
    monkeypatch.setattr(devices, "driver_cuda_version", lambda: (11, 4))
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert local_gpus.__wrapped__() == 0 and "driver is too old" in caplog.text


@pytest.mark.slow
def test_a_repeated_command_keeps_the_cpus_on_which_its_run_began(machine, tmp_path):
    run = build_run(tmp_path, max_steps=1)
    machine(4)
    (path,) = tmp_path.glob("*.yaml")
    config = NamedRun(str(path), []).as_begun()
    assert (config.gpus_per_replica, config.dtype) == (0, run.config.dtype)


def server_with(nodes, on_head="0 GPUs"):
    """Return a job server whose dashboard lists these nodes, and which keeps the jobs that it is given."""

    def listed(method, path):
        if nodes is None:
            raise ResourceError("404")
        return {"data": {"result": {"result": nodes}}}

    def run_command(*words, runtime_env):
        jobs.append(runtime_env)
        return on_head, 0

    jobs = []
    return SimpleNamespace(dashboard=SimpleNamespace(json=listed), run_command=run_command, runs=dict, jobs=jobs)


def test_the_head_is_asked_only_if_an_autoscaler_may_add_the_missing_gpus():
    worker = {"resources_total": {"CPU": 4, "GPU": 1}}
    head = {"resources_total": {}, "labels": {"ray.io/node-group": "headgroup"}}
    shards = {"memory": {"kind": "zero3", "shards": 2}}
    environment = {"working_dir": ".", "py_modules": ["code"], "pip": ["zoray"]}
    for nodes, keys, taken, jobs in [
        ([head, worker], {}, 1, []),
        ([worker], shards, None, []),
        ([head, worker], shards, 1, [{"pip": ["zoray"]}]),  # an upload might have the run's secrets
        ([head], {"gpus_per_replica": 0}, None, []),
    ]:
        server = server_with(nodes, "a line of Ray\n8 GPUs")
        assert keys_on_cluster(server, environment, keys).get("gpus_per_replica") == taken
        assert server.jobs == jobs


def test_a_cluster_that_does_not_tell_its_gpus_gets_a_run_on_cpus_and_the_key_is_named(caplog):
    assert not keys_on_cluster(server_with(None), {}, {})
    assert "gpus_per_replica=1" in caplog.text


@pytest.mark.slow
def test_render_takes_gpus_that_a_flag_or_a_key_names(run_file):
    rendered = partial(render, run_file)
    assert rendered()[1]["gpus_per_replica"] == 0
    assert rendered("--node-selector=pool=batch")[1]["gpus_per_replica"] == 0
    l4 = "--node-selector=cloud.google.com/gke-accelerator=nvidia-l4"
    assert rendered(l4)[1]["gpus_per_replica"] == 1
    assert rendered(l4, "gpus_per_replica=0")[1]["gpus_per_replica"] == 0


@pytest.mark.slow
def test_plan_is_for_gpus_if_it_is_given_their_memory(run_file):
    planned = CliRunner().invoke(app, ["plan", run_file, "--device-memory=24GiB", "--json"], catch_exceptions=False)
    assert json.loads(planned.stdout)["gpus"] == 2


@pytest.mark.slow
@pytest.mark.parametrize(("autoscales", "count"), [(True, 10), (False, 0)])
def test_kuberays_autoscaler_declares_the_gpus_of_its_most_workers(autoscales, count, run_file, tmp_path, monkeypatch):
    from ray.autoscaler._private.kuberay.node_provider import KubernetesHttpApiClient

    job, _ = render(run_file, "gpus_per_replica=1", TWO_SHARDS, "--max-replicas=4")
    spec = job["spec"]["rayClusterSpec"] | {"enableInTreeAutoscaling": autoscales}
    spec["workerGroupSpecs"][0]["maxReplicas"] = 5
    (tmp_path / "namespace").write_text("zoray")
    monkeypatch.setenv("RAY_CLUSTER_NAME", "first")
    monkeypatch.setattr(node_types, "_NAMESPACE_FILE", tmp_path / "namespace")
    monkeypatch.setattr(KubernetesHttpApiClient, "get", lambda _, path: {"rayclusters/first": {"spec": spec}}[path])
    assert node_types.most_gpus() == count
