"""`zoray render` and k8s/: the objects do what the configuration says."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.kubernetes.disk import worker_disk
from launch.kubernetes.nodes import SPOT_LABELS
from launch.kubernetes.templates import PodOptions, amount
from launch.kubernetes.transfer import ExportPod, VolumePod
from tests.support.paths import ROOT
from tests.support.render import objects, render
from zoray.errors import ConfigError, DataError
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.fixed import changed
from zoray.step.loading.dry_run import dry_run
from zoray.step.pacing.pace import Pacing

Write = Callable[..., str]
KINDS = ("memory", "cpu")
TWO_PASSES = {
    "method": "curvature",
    "replicas": 2,
    "directions": 4,
    "directions_per_pass": 2,
    "per_direction_batch_size": 4,
}


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """`write(key=value, ...)` makes run.yaml, with the data beside it, and returns its path."""

    def make(**keys: Any) -> str:
        (tmp_path / "train.jsonl").write_text('{"text": "a"}\n')
        task = {"kind": "causal_lm", "train": "train.jsonl", "max_length": 128}
        path = tmp_path / "run.yaml"
        path.write_text(yaml.safe_dump({"model": "/zoray/models/m", "task": task, "max_steps": 6, **keys}))
        return str(path)

    return make


def environment(pod: dict[str, Any]) -> dict[str, str | None]:
    return {variable["name"]: variable.get("value") for variable in pod["spec"]["containers"][0]["env"]}


def workers(job: dict[str, Any]) -> dict[str, Any]:
    (group,) = job["spec"]["rayClusterSpec"]["workerGroupSpecs"]
    return group  # type: ignore[no-any-return]


def test_only_the_head_avoids_spot_machines(write: Write) -> None:
    spot, _ = render(write(), "--memory", "16Gi", "--spot")
    head = spot["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]["spec"]
    assert "NotIn" in str(head["affinity"]) and "NotIn" not in str(workers(spot))


@pytest.mark.slow
@pytest.mark.parametrize("provider", SPOT_LABELS)
def test_a_provider_gets_only_its_own_spot_label(write, provider):
    job, _ = render(write(), "--memory=16Gi", "--spot-only", f"--provider={provider}")
    assert [name for name, (label, _) in SPOT_LABELS.items() if label in str(job)] == [provider]


@pytest.mark.parametrize("options", [["--provider=gke"], ["--spot", "--provider=auto"]])
def test_a_provider_that_chooses_nothing_is_refused(write, options):
    with pytest.raises(ConfigError, match="--provider"):
        render(write(), "--memory=16Gi", *options)


@pytest.mark.slow
@pytest.mark.parametrize(("option", "minutes"), [("--spot", "0"), ("--wait=90", "90")])
def test_the_run_waits_for_workers_and_not_kuberay(write, option, minutes):
    job, _ = render(write(), "--memory=16Gi", option)
    assert (workers(job)["replicas"], workers(job)["minReplicas"]) == (0, 0)
    assert environment(job["spec"]["rayClusterSpec"]["headGroupSpec"]["template"])["ZORAY_WAIT_MINUTES"] == minutes
    queued, _ = render(write(), "--memory=16Gi", option, "--queue=a")
    assert queued["spec"].get("preRunningDeadlineSeconds", 0) == 60 * int(minutes)


def test_the_job_runs_the_configuration(write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job, inside = render(
        write(run_name="sst2", method="curvature", epsilon=0.01),
        "max_steps=9",
        "--image",
        "a/zoray:1",
        "--retries",
        "5",
    )
    assert (inside["run_name"], inside["max_steps"], inside["epsilon"]) == ("sst2", 9, 0.01)
    assert inside["task"]["train"] == "train.jsonl" and str(tmp_path) not in str(inside)
    RunConfig.model_validate(inside)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    shutil.copy(tmp_path / "train.jsonl", "data.jsonl")
    (tmp_path / "configs").mkdir()
    shutil.move(write(run_name="sst2"), tmp_path / "configs")
    _, inside = render("../configs/run.yaml", "--image", "a/zoray:1", "task.train=data.jsonl")
    assert inside["task"]["train"] == "data.jsonl"
    assert (job["metadata"]["name"], job["spec"]["metadata"]["zoray_run"]) == ("sst2", "runs/sst2")
    assert job["spec"]["backoffLimit"] == 5 and "first-run" not in str(job)
    head = job["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]["spec"]
    assert {"name": "config", "configMap": {"name": "sst2"}} in head["volumes"]
    assert head["containers"][0]["image"] == workers(job)["template"]["spec"]["containers"][0]["image"] == "a/zoray:1"
    assert {"name": "zoray-metrics", "containerPort": inside["metrics_port"]} in head["containers"][0]["ports"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "pods", "cpus", "gpus"),
    [
        ({"replicas": 4, "threads_per_replica": 3}, 4, "3", None),
        ({"replicas": 5, "gpus_per_replica": 0.5}, 3, "2", "1"),
        ({"replicas": 2, "gpus_per_replica": 1.0, "memory": {"kind": "zero3", "shards": 4}}, 2, "4", "4"),
    ],
)
def test_the_workers_have_room_for_the_replicas(
    write: Write, keys: dict[str, Any], pods: int, cpus: str, gpus: str | None
) -> None:
    group = workers(render(write(**keys), "--memory", "12Gi")[0])
    assert (group["minReplicas"], group["maxReplicas"]) == (1, pods + 1)  # one to replace a bad pod
    start, resources = group["rayStartParams"], group["template"]["spec"]["containers"][0]["resources"]["requests"]
    assert (start["num-cpus"], start.get("num-gpus")) == (cpus, gpus)
    assert (resources["cpu"], resources["memory"], resources.get("nvidia.com/gpu")) == (cpus, "12Gi", gpus)
    group = workers(render(write(**keys), "--queue", "team")[0])
    assert group["minReplicas"] == pods


def test_the_shards_of_a_replica_spread_over_pods(write):
    path = write(replicas=3, gpus_per_replica=1.0, memory={"kind": "zero3", "shards": 16})
    group = workers(render(path, "--memory", "12Gi", "--pods-per-replica", "2")[0])
    assert (group["maxReplicas"], group["rayStartParams"]["num-gpus"], group["rayStartParams"]["num-cpus"]) == (
        8,
        "8",
        "8",
    )


@pytest.mark.slow
@pytest.mark.parametrize("form", [[], ["--plain"], ["--spot-only"]])
def test_the_pods_of_a_spread_replica_stay_in_one_zone(form, write):
    def pod(*options):
        rendered = objects(write(memory={"kind": "zero3", "shards": 2}), "--memory", "12Gi", *form, *options)
        if "Deployment" in rendered:
            return rendered["Deployment"]["spec"]["template"], rendered["Job"]["spec"]["template"]
        head = rendered["RayJob"]["spec"]["rayClusterSpec"]["headGroupSpec"]
        return workers(rendered["RayJob"])["template"], head["template"]

    worker, head = pod("--pods-per-replica=2")
    ((kind, (preference,)),) = worker["spec"]["affinity"]["podAffinity"].items()
    assert kind.startswith("preferred")  # a zone without free nodes must hold up no pod
    variables = [variable["name"] for variable in worker["spec"]["containers"][0]["env"]]
    labels = json.loads(environment(worker)["RAY_OVERRIDE_LABELS"])
    assert labels == {"zoray.io/node": "$(NODE_NAME)", "zoray.io/zone": "$(NODE_ZONE)"}
    assert {"NODE_NAME", "NODE_ZONE"} <= set(variables[: variables.index("RAY_OVERRIDE_LABELS")])
    term = preference["podAffinityTerm"]
    selected = term["labelSelector"]["matchLabels"].items()
    assert term["topologyKey"] == "topology.kubernetes.io/zone"
    assert selected <= worker["metadata"]["labels"].items() and not selected <= head["metadata"]["labels"].items()
    assert ("nodeAffinity" in worker["spec"]["affinity"]) == ("--spot-only" in form)
    for options in (["--pods-per-replica=2", "--any-zone"], []):
        assert "podAffinity" not in pod(*options)[0]["spec"].get("affinity", {})
        assert "zone" not in environment(pod(*options)[0])["RAY_OVERRIDE_LABELS"]


def test_a_worker_has_memory_for_its_replica(write: Write) -> None:
    job, _ = render(write(model=str(ROOT / "tests" / "model")))
    memory = workers(job)["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
    assert 1400 < int(memory.removesuffix("Mi")) < 4000


def test_your_own_function_belongs_on_the_volume(write: Write, tmp_path: Path) -> None:
    (tmp_path / "mine.py").touch()
    asked = ["render", write(objective="mine:score", method="mezo", learning_rate=1e-3), "--memory", "1Gi"]
    notes = CliRunner().invoke(app, asked).stderr
    assert "mine.py" in notes and "train.jsonl" in notes and f"zoray upload {tmp_path / 'run.yaml'}" in notes


def test_a_name_that_yaml_reads_as_a_truth_value(write: Write) -> None:
    assert render(write(run_name="yes"), "--memory", "1Gi")[0]["metadata"]["name"] == "yes"


def test_a_name_that_kubernetes_refuses_is_an_error(write: Write) -> None:
    with pytest.raises(ConfigError, match=r"'SST2\.a'"):
        render(write(run_name="SST2.a"))


@pytest.mark.parametrize(
    "option",
    [
        "--memory=16",
        "--memory=500m",
        "--memory=16GB",
        "--image=zoray:",
        "--image=/z:1",
        "--storage-claim=A_b",
        "--namespace=a.b",
        "--service-account=me@project",
    ],
)
def test_an_option_in_the_wrong_format_is_an_error(write: Write, option: str) -> None:
    with pytest.raises(ConfigError, match=f"'{option.partition('=')[2]}' has the wrong format"):
        render(write(), option)


def test_the_first_run_is_the_quickstart() -> None:
    model = [f"model={ROOT / 'tests' / 'model'}"]  # the default rate needs one that is here
    config = load(ROOT / "k8s" / "overlays" / "cpu" / "run.yaml", model)
    job = yaml.safe_load((ROOT / "k8s" / "base" / "run" / "rayjob.yaml").read_text())
    assert (config.run_name, config.replicas) == (job["metadata"]["name"], workers(job)["maxReplicas"] - 1)
    assert config.grow == "replicas"
    shipped = load(ROOT / "configs" / "quickstart" / "one-word.yaml", model)
    placed = {"task", "run_name", "metrics_port", "replicas"}
    assert config.model_dump(exclude=placed) == shipped.model_dump(exclude=placed)
    assert config.task.model_dump(exclude={"train", "eval"}) == shipped.task.model_dump(exclude={"train", "eval"})


def test_the_operator_submits_the_job_and_no_shell_sees_its_folder(write: Write) -> None:
    spec = render(write(output_dir="`id`", run_name="a"), "--memory=1Gi")[0]["spec"]
    assert spec["submissionMode"] == "HTTPMode" and "submitterPodTemplate" not in spec
    assert spec["metadata"]["zoray_run"] == "`id`/a" and "`" not in spec["entrypoint"]


def test_applying_a_queued_job_again_does_not_suspend_it(write: Write) -> None:
    assert "suspend" not in render(write(), "--memory=1Gi", "--queue=team")[0]["spec"]


def test_all_pods_have_the_account_and_the_pull_secret(write: Write) -> None:
    words = [write(), "--memory=1Gi", "--service-account=trainer", "--image-pull-secret=registry"]
    job, _ = render(*words)
    plain = objects(*words, "--plain")
    head = job["spec"]["rayClusterSpec"]["headGroupSpec"]
    pods = [owner["template"] for owner in (head, workers(job), plain["Job"]["spec"], plain["Deployment"]["spec"])]
    pods.append(VolumePod(PodOptions("a:1", "b", "c", None, "trainer", "registry")).manifest())
    for pod in pods:
        assert pod["spec"]["serviceAccountName"] == "trainer"
        assert pod["spec"]["imagePullSecrets"] == [{"name": "registry"}]
    assert plain["RoleBinding"]["subjects"] == [{"kind": "ServiceAccount", "name": "trainer"}]
    assert "ServiceAccount" not in plain


def test_the_pod_of_an_export_requests_what_8b_need() -> None:
    (container,) = ExportPod(PodOptions("a:1", "b", "c", None, None, None)).manifest()["spec"]["containers"]
    assert container["resources"] == {"requests": {"cpu": "100m", "memory": "2Gi"}}


def test_a_job_can_grow_beyond_its_first_replicas(write: Write) -> None:
    words = [write(replicas=2, gpus_per_replica=0.5), "--memory=1Gi"]
    job, inside = render(*words, "--max-replicas=7")
    assert (inside["replicas"], workers(job)["maxReplicas"]) == (2, 4)
    assert environment(job["spec"]["rayClusterSpec"]["headGroupSpec"]["template"])["ZORAY_MAX_REPLICAS"] == "8"
    for wrong in ("--max-replicas=1", "--max-replicas=3 --plain", "--max-replicas=3 --queue=team"):
        with pytest.raises(ConfigError) as raised:
            objects(*words, *wrong.split())
        assert raised.value.where == "--max-replicas"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "pods"),
    [
        ("", 2),
        ("grow=replicas", 64),
        ("grow=replicas --max-replicas=5", 5),
        ("grow=replicas max_batch_size=48", 6),
        ("grow=replicas --queue=team", 2),  # Kueue starts all of them at once
        ("grow=noise", 2),  # it would ask for pods by itself
        ("grow=noise max_batch_size=48", 6),
        ("grow=noise --max-replicas=5", 5),
    ],
)
def test_the_autoscaler_may_add_the_pods_that_a_growing_batch_can_use(write: Write, words: str, pods: int) -> None:
    job, _ = render(write(**TWO_PASSES), "--memory=1Gi", *words.split())
    spare = 0 if "--" in words else 1
    assert workers(job)["maxReplicas"] == pods + spare
    for group in (job["spec"]["rayClusterSpec"]["headGroupSpec"], workers(job)):  # either may have the coordinator
        assert environment(group["template"])["ZORAY_MAX_REPLICAS"] == str(pods)
        assert environment(group["template"])["ZORAY_SPARE_REPLICAS"] == str(spare)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "note"),
    [
        ("replicas=3", "only 2 of 3 .*grow=replicas"),
        ("replicas=3", "3 replicas will be about 2.0 times as fast as 1.*\n.*with grow=replicas, about 3.0 times"),
        ("--max-replicas=9", "only 2 of 9 .*grow=replicas"),
        ("--plain", "at most 2 .*grow=replicas"),
        ("grow=replicas max_steps=300 --plain", "at most 4 .*directions_per_pass"),
        ("replicas=5 'directions={0: 4, 3: 8}'", "only 4 of 5 "),
        ("replicas=9 grow=replicas max_batch_size=48", "only 6 of 9 .*max_batch_size"),
        ("grow=noise", "up to 2 .*--max-replicas"),
        ("grow=noise --plain", "gets no pods"),
        ("", None),
        ("replicas=9 grow=replicas --plain", None),
    ],
)
def test_a_note_says_what_keeps_more_pods_from_doing_more(write: Write, words: str, note: str | None) -> None:
    path = write(**TWO_PASSES, max_steps=100_000)
    notes = CliRunner().invoke(app, ["render", path, "--memory=1Gi", *shlex.split(words)]).stderr
    assert re.search(note, notes) if note else "pods" not in notes and "at a time" not in notes


@pytest.mark.slow
@pytest.mark.parametrize("form", [[], ["--plain"]])
def test_every_head_reads_the_schedule_and_the_growth(write: Write, form: list[str]) -> None:
    path = Path(
        write(method="curvature", directions={0: 4, 2: 8, 10: 6}, grow="replicas", max_batch_size=4096, max_steps=20)
    )
    given = load(path)
    path.write_text(objects(str(path), "--memory=1Gi", *form)["ConfigMap"]["data"]["run.yaml"])
    assert Pacing.of(load(path)) == Pacing.of(given) and given.later_sizes == ((2, 8), (10, 6))
    assert not changed(given, load(path))


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"max_steps": None}, {"max_steps": None, "num_train_epochs": 30}])
def test_a_rendered_run_that_grows_ends_where_its_file_says(write: Write, keys: dict[str, Any]) -> None:
    path = Path(write(grow="replicas", **keys))
    given = Pacing.of(load(path))
    path.write_text(objects(str(path), "--memory=1Gi")["ConfigMap"]["data"]["run.yaml"])
    assert Pacing.of(load(path)) == given and given.counts_examples == bool(keys)


@pytest.mark.slow
def test_the_head_has_room_for_the_messages_of_many_replicas(write: Write) -> None:
    path = write(optimizer="muon", bytes_per_step=2**22)

    def head(*words: str) -> tuple[int, dict[str, Any]]:
        group = render(path, "--memory=1Gi", *words)[0]["spec"]["rayClusterSpec"]["headGroupSpec"]
        return int(group["rayStartParams"]["object-store-memory"]), group["template"]["spec"]["containers"][0]

    store, few = head()
    assert (store, few["resources"]["limits"]["memory"]) == (100 * 2**20, "2Gi")
    store, many = head("grow=replicas")
    assert store == 64 * 2 * 2**22
    assert many["resources"]["requests"]["memory"] == many["resources"]["limits"]["memory"] == "3072Mi"
    (plain,) = objects(path, "--memory=1Gi", "grow=replicas", "--plain")["Job"]["spec"]["template"]["spec"][
        "containers"
    ]
    assert plain["resources"] == many["resources"] and f"--ray=--object-store-memory={store}" in plain["command"]


def head_of(path: str, *words: str) -> tuple[dict[str, Any], str]:
    """Return the spec of the head's pod with all its containers, and the note about it."""
    result = CliRunner().invoke(app, ["render", path, "--memory=1Gi", *words], catch_exceptions=False)
    kinds = {one["kind"]: one["spec"] for one in yaml.safe_load_all(result.stdout) if "spec" in one}
    (note,) = (line for line in result.stderr.splitlines() if "the head's pod" in line)
    if "Job" in kinds:
        return kinds["Job"]["template"]["spec"], note
    cluster = kinds["RayJob"]["rayClusterSpec"]
    pod = cluster["headGroupSpec"]["template"]["spec"]
    pod["containers"] += filter(None, [cluster.get("autoscalerOptions")])
    return pod, note


@pytest.mark.slow
@pytest.mark.parametrize("form", [[], ["--plain"], ["--queue=q"]], ids=str)
def test_the_head_fits_a_default_node_of_gke_and_its_whole_request_is_printed(form: list[str], write: Write) -> None:
    pod, note = head_of(write(), "gpus_per_replica=1", *form)
    memory, cpus = (sum(amount(one["resources"]["requests"][kind]) for one in pod["containers"]) for kind in KINDS)
    assert memory <= 2200 * 2**20 and cpus <= 0.5
    assert f"{memory / 2**20:.0f}Mi and {cpus:g} CPUs" in note and "GKE" not in note
    assert "nvidia.com/gpu" not in json.dumps(pod)


@pytest.mark.slow
def test_a_head_that_needs_more_says_so_and_can_go_to_the_gpu_nodes(write: Write) -> None:
    path = write(gpus_per_replica=1, report_to="tensorboard")
    pod, note = head_of(path)
    assert amount(pod["containers"][0]["resources"]["limits"]["memory"]) > 2.3 * 2**30
    assert "report_to" in note and "--head-on-gpu-nodes" in note
    pod, note = head_of(path, "--head-on-gpu-nodes", "--toleration=team=ml", "--head-memory=6G", "--plain")
    assert {"nvidia.com/gpu", "team", "node.kubernetes.io/unreachable"} <= {one["key"] for one in pod["tolerations"]}
    resources = pod["containers"][0]["resources"]
    assert resources["requests"] == {"cpu": "250m", "memory": "6G"} and resources["limits"]["memory"] == "6G"
    assert "5722Mi" in note and "--head-on-gpu-nodes" not in note
    assert "spot" in head_of(path, "--head-on-gpu-nodes", "--spot")[1]


@pytest.mark.slow
@pytest.mark.parametrize("size", ["4", "4GB", "512Mi"])
def test_a_head_memory_that_cannot_work_is_refused(size: str, write: Write) -> None:
    with pytest.raises(ConfigError, match="--head-memory"):
        head_of(write(), f"--head-memory={size}")


@pytest.mark.slow
def test_a_run_is_closed_unless_it_is_opened(write: Write) -> None:
    closed = objects(write(run_name="a"), "--memory=1Gi", "--namespace=team")
    assert closed["RayJob"]["spec"]["rayClusterSpec"]["authOptions"] == {"mode": "token"}
    labels = workers(closed["RayJob"])["template"]["metadata"]["labels"]
    policy = closed["NetworkPolicy"]["spec"]
    assert policy["podSelector"]["matchLabels"] == labels and labels["app.kubernetes.io/instance"] == "a"
    assert [rule["from"] for rule in policy["ingress"] if "ports" not in rule] == [
        [{"podSelector": policy["podSelector"]}]
    ]
    assert {described["metadata"]["namespace"] for described in closed.values()} == {"team"}

    opened = objects(write(), "--memory=1Gi", "--no-auth", "--no-network-policy")
    assert "NetworkPolicy" not in opened and "authOptions" not in opened["RayJob"]["spec"]["rayClusterSpec"]
    for flag, mode in (("--auth", "token"), ("--no-auth", "disabled")):
        plain = objects(write(), "--memory=1Gi", "--plain", flag)
        for kind in ("Job", "Deployment"):
            assert environment(plain[kind]["spec"]["template"])["RAY_AUTH_MODE"] == mode


def test_the_plain_form_has_the_pods_of_the_ray_job(write: Write) -> None:
    words = [write(run_name="a", gpus_per_replica=1.0), "--memory=9Gi", "--spot", "--storage-claim=mine"]
    cluster = objects(*words)["RayJob"]["spec"]["rayClusterSpec"]
    plain = objects(*words, "--plain")
    assert plain == objects(*words, "--plain")  # so it has no secret, and can be applied again
    assert not any("ray.io" in described["apiVersion"] for described in plain.values())
    assert "replicas" not in plain["Deployment"]["spec"] and "ttlSecondsAfterFinished" not in plain["Job"]["spec"]
    for kind, group in (("Job", cluster["headGroupSpec"]), ("Deployment", cluster["workerGroupSpecs"][0])):
        pod, shared = plain[kind]["spec"]["template"], group["template"]
        for key in ("securityContext", "volumes", "affinity", "terminationGracePeriodSeconds"):
            assert pod["spec"][key] == shared["spec"][key]
        container = pod["spec"]["containers"][0]
        for key in ("image", "resources", "securityContext", "volumeMounts", "envFrom", "readinessProbe"):
            assert container[key] == shared["spec"]["containers"][0][key]
        differing = dict(environment(shared).items() - environment(pod).items())
        assert differing.keys() <= {"ZORAY_MAX_REPLICAS", "ZORAY_SPARE_REPLICAS", "ZORAY_JOB"}
        assert (environment(shared)["ZORAY_JOB"], environment(pod)["ZORAY_JOB"]) == ("rayjob/a", "job/a")
        assert {f"--ray=--{key}={value}" for key, value in group["rayStartParams"].items()} <= set(container["command"])


def test_kueue_is_refused_for_the_plain_form(write: Write) -> None:
    with pytest.raises(ConfigError) as raised:
        objects(write(), "--plain", "--queue=team")
    assert raised.value.where == "--queue"


@pytest.mark.slow
def test_workers_that_may_have_the_coordinator_are_scraped(write: Write) -> None:
    for node, ports in (("head", None), ("worker", [{"name": "zoray-metrics", "containerPort": 9464}])):
        job, _ = render(write(coordinator_node=node), "--memory=1Gi")
        assert workers(job)["template"]["spec"]["containers"][0].get("ports") == ports


@pytest.mark.slow
@pytest.mark.parametrize("model", [str(ROOT / "tests" / "model"), "/zoray/unknown"])
def test_a_worker_has_memory_for_cuda(write: Write, model: str) -> None:
    def gibibytes(gpus: float) -> float:
        job, _ = render(write(model=model, gpus_per_replica=gpus))
        memory = workers(job)["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
        return int(memory[:-2]) / {"Mi": 1024, "Gi": 1}[memory[-2:]]

    assert gibibytes(1.0) > gibibytes(0.0) + 2
    assert gibibytes(0.5) > gibibytes(1.0) + 2  # two replicas share the pod


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"estimator": "backprop"}, {"optimizer": "adamw"}, {"trainable": "subspace"}])
def test_a_default_rate_is_left_to_the_head_so_that_a_run_can_be_lengthened(write: Write, keys: dict[str, Any]) -> None:
    path = Path(write(model=str(ROOT / "tests" / "model"), **keys))
    expected = load(path).peak_rate
    _, inside = render(str(path), "--memory=1Gi")
    path.write_text(yaml.safe_dump(inside))
    assert inside["learning_rate"] is None and load(path).peak_rate == expected


@pytest.mark.slow
@pytest.mark.parametrize("form", [[], ["--plain"]])
def test_a_run_in_a_bucket_has_no_volume_unless_one_is_named(write: Write, form: list[str]) -> None:
    path = write(output_dir="s3://bucket/runs/", run_name="a")
    rendered = objects(path, *form)
    assert "persistentVolumeClaim" not in str(rendered) and ("Secret" in rendered) == bool(form)
    train = yaml.safe_load(rendered["ConfigMap"]["data"]["run.yaml"])["task"]["train"]
    assert train.startswith("s3://bucket/runs/.inputs/") and train.endswith("/train.jsonl")
    with_volume = objects(path, "--storage-claim=cache", *form)
    assert str(with_volume).count("'claimName': 'cache'") == 2 and "Secret" not in with_volume


@pytest.mark.parametrize("form", [[], ["--plain"]])
def test_a_changed_run_file_cannot_replace_the_applied_one(write: Write, form: list[str]) -> None:
    words = [write(run_name="a"), "--memory=1Gi", *form]
    config_map = objects(*words)["ConfigMap"]
    assert config_map["immutable"] is True
    assert objects(*words, "--retries=9")["ConfigMap"] == config_map


@pytest.mark.slow
@pytest.mark.parametrize("form", [[], ["--plain"]])
@pytest.mark.parametrize("key", ["train", "eval"])
def test_data_on_this_machine_are_checked_and_others_are_not(write, tmp_path, form, key, s3):
    (tmp_path / "other.jsonl").write_text('{"sentence": "a"}\n')
    words = [write(), "--memory=1Gi", "task.text_column=text", *form]
    result = CliRunner().invoke(app, ["render", *words, f"task.{key}=other.jsonl"], catch_exceptions=False)
    assert "ConfigMap" in result.stdout and "warning:" in result.stderr and "other.jsonl" in result.stderr
    with pytest.raises(DataError, match="text"):
        objects(*words, f"task.{key}=other.jsonl", f"output_dir={s3.uri('runs')}")
    assert "ConfigMap" in objects(*words, f"task.{key}=/zoray/other.jsonl")


def test_the_job_server_admits_the_operator_and_no_other_pod_of_ray(write: Write) -> None:
    rules = objects(write(), "--memory=1Gi")["NetworkPolicy"]["spec"]["ingress"]
    (rule,) = (rule for rule in rules if {"port": 8265} in rule.get("ports", ()))
    assert [peer["podSelector"] for peer in rule["from"]] == [
        {"matchLabels": {"app.kubernetes.io/component": "kuberay-operator"}}
    ]


def test_a_job_waits_for_its_first_pods_as_long_as_a_run_for_a_machine(write: Write) -> None:
    assert render(write(), "--memory=1Gi")[0]["spec"]["preRunningDeadlineSeconds"] == 30 * 60


def test_the_autoscalers_shell_ends_at_sigterm_and_with_its_command(write: Write, tmp_path: Path) -> None:
    arguments = render(write(), "--memory=1Gi")[0]["spec"]["rayClusterSpec"]["autoscalerOptions"]["args"]
    assert "$(" not in arguments[0] and "$$" not in arguments[0]  # which Kubernetes would replace

    def start(script: str) -> subprocess.Popen[str]:
        (tmp_path / "autoscaler").write_text(script)
        variables = {**os.environ, "KUBERAY_GEN_AUTOSCALER_START_CMD": "sh autoscaler --cluster-name a"}
        command = ["/bin/bash", "-c", "--", *arguments]  # KubeRay's
        return subprocess.Popen(
            command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True, start_new_session=True
        )

    with start('trap "" TERM; echo "$@"; exec sleep 600') as shell:
        try:
            assert shell.stdout.readline() == "--cluster-name a\n"
            shell.terminate()
            assert shell.wait(30) == 0  # by its own handler: without one, a container's first process gets no signal
        finally:
            os.killpg(shell.pid, signal.SIGKILL)  # as the end of a container does
    with start("exit 3") as shell:
        assert shell.wait(30) == 3


def worker_pods(path: str, *words: str) -> list[dict[str, Any]]:
    """The spec of a worker pod in each form: RayJob, plain and guest."""
    plain = objects(path, *words, "--plain")["Deployment"]["spec"]
    guest = objects("s3://bucket/runs/a", *words, "--guest=cloud")["Job"]["spec"]
    return [owner["template"]["spec"] for owner in (workers(render(path, *words)[0]), plain, guest)]


@pytest.mark.slow
def test_workers_of_every_form_go_to_the_chosen_nodes(write: Write) -> None:
    selectors = ["--node-selector=a.io/gpu=l4", "--node-selector=fast=true"]
    taints = ["--toleration=team=7:NoSchedule", "--toleration=shared"]
    for pod in worker_pods(write(), "gpus_per_replica=1", "--spot-only", "--disk=70Gi", *selectors, *taints):
        assert pod["nodeSelector"] == {"a.io/gpu": "l4", "fast": "true"}
        tolerated = {toleration.pop("key"): toleration for toleration in pod["tolerations"]}
        assert tolerated["team"] == {"operator": "Equal", "value": "7", "effect": "NoSchedule"}
        assert tolerated["shared"] == {"operator": "Exists"}
        assert {"nvidia.com/gpu", "cloud.google.com/gke-spot"} < tolerated.keys()
        required = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        of_one_cloud = {"key": "karpenter.sh/capacity-type", "operator": "In", "values": ["spot"]}
        assert {"matchExpressions": [of_one_cloud]} in required["nodeSelectorTerms"]
        resources = pod["containers"][0]["resources"]
        assert resources["requests"]["ephemeral-storage"] == "70Gi" and "ephemeral-storage" not in resources["limits"]


@pytest.mark.parametrize(
    "words",
    [
        "--node-selector gpu",
        "--node-selector a=1,b=2",
        "--node-selector a=1 --node-selector a=2",
        "--toleration a:Never",
        "--toleration =a",
        "--disk 100",
    ],
)
def test_a_malformed_choice_of_nodes_is_refused(write: Write, words: str) -> None:
    with pytest.raises(ConfigError) as raised:
        objects(write(), *words.split())
    assert raised.value.where == words.split()[0]


def test_the_head_takes_no_gpu_node_and_autoscalers_leave_it_alone(write: Write) -> None:
    plain = objects(write(), "--plain", "--spot-only", "--node-selector=gpu=l4")
    head = plain["Job"]["spec"]["template"]
    assert head["metadata"]["annotations"] == {
        "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
        "karpenter.sh/do-not-disrupt": "true",
    }
    assert "nodeSelector" not in head["spec"] and "NotIn" in str(head["spec"]["affinity"])
    assert "annotations" not in plain["Deployment"]["spec"]["template"]["metadata"]


def test_without_auth_all_of_ray_is_told_so(write: Write) -> None:
    job, _ = render(write(), "--no-auth")
    cluster = job["spec"]["rayClusterSpec"]
    assert {"name": "RAY_AUTH_MODE", "value": "disabled"} in cluster["autoscalerOptions"]["env"]
    for group in (cluster["headGroupSpec"], workers(job)):
        assert environment(group["template"])["RAY_AUTH_MODE"] == "disabled"


@pytest.mark.slow
def test_each_shard_takes_a_pass_when_useful_replicas_are_counted(write: Write) -> None:
    path = write(**TWO_PASSES, memory={"kind": "zero3", "shards": 2})
    assert "only 1 of 2 replicas" in CliRunner().invoke(app, ["render", path]).stderr
    job, _ = render(path, "grow=replicas", "max_batch_size=80")  # ten passes
    assert workers(job)["maxReplicas"] == 5 + 1


@pytest.mark.slow
def test_a_worker_requests_disk_for_the_files_that_it_downloads(write: Write, tmp_path: Path) -> None:
    sizes = {"hidden_size": 8192, "intermediate_size": 32768, "num_hidden_layers": 10, "vocab_size": 128}

    def gibibytes(stored: str = "bfloat16", **keys: Any) -> int:
        """For a model of 10 * 2**30 weights."""
        (tmp_path / stored).mkdir(exist_ok=True)
        (tmp_path / stored / "config.json").write_text(json.dumps({"model_type": "llama", "dtype": stored, **sizes}))
        keys = {"trainable": "lora", "output_dir": "s3://bucket/runs", "dtype": "bfloat16", **keys}
        config = load(write(model=str(tmp_path / stored), **keys))
        size = worker_disk(config, dry_run(config), 1, has_volume=keys["output_dir"] == "runs")
        return int(size.removesuffix("Gi"))

    assert 20 < gibibytes() < 30
    assert 20 < gibibytes(quantization={"bits": 4}) < 30
    assert 40 < gibibytes("float32") < 55
    assert 60 < gibibytes(trainable="full", find_rate=True) < 80  # with two snapshots
    assert gibibytes(output_dir="runs") == 2


def test_a_type_of_gpu_needs_a_node_selector(write: Write) -> None:
    path = write(gpus_per_replica=1.0, accelerator_type="L4")
    with pytest.raises(ConfigError, match="--node-selector"):
        render(path)
    assert render(path, "--node-selector=gpu=l4")[1].get("accelerator_type") is None
