"""`zoray render`: a run as Kubernetes objects, filled into `k8s/base/run/rayjob.yaml`, which explains its fields.

With `--plain`, the pods of that RayJob go into a Job and a Deployment, and `plain.yaml` has the rest. What
KubeRay's operator would do for the pods, `pods.py` then does in them.
"""

from __future__ import annotations

import re
import shlex
import sys
from functools import partial
from importlib.metadata import version
from pathlib import Path

from actors.coordinator.supervision.kubernetes_job import JOB_VARIABLE
from launch.inputs import local_files, with_cluster_paths, with_inputs_in_bucket
from launch.kubernetes import templates
from launch.kubernetes.disk import cache_on_volume, disk_notes, model_bytes, request_disk, worker_disk
from launch.kubernetes.growing_pods import default_max_replicas, scaling_notes
from launch.kubernetes.head import head_note, size_head, tolerate_as_workers
from launch.kubernetes.nodes import ZONE_NOTE, WorkerNodes, keep_in_one_zone
from launch.kubernetes.sizing import (
    checked_shapes,
    count_notes,
    known_traffic,
    pods_for,
    processes_per_pod,
    replicas_on,
    size_store,
    size_workers,
    worker_memory,
)
from launch.kubernetes.templates import (
    METRICS_PORT,
    VOLUME,
    ClusterOptions,
    Object,
    PodOptions,
    container,
    from_field,
    head_group,
    worker_group,
)
from launch.policy import policy_of
from launch.runtime.gpus import gpu_keys
from launch.runtime.volume import volume_notes
from zoray.errors import ConfigError, DataError
from zoray.run.folder import new_name
from zoray.run_file.load import RunFile, keys_to_send
from zoray.run_file.parent import on_cluster
from zoray.run_file.row_length import leaving_remote_data
from zoray.run_file.yaml12 import dump_manifests, dump_yaml
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.system.files import exists, is_uri

_UNUSED_PORTS = ("dashboard", "client")
"""Ports of a RayJob's head that a plain head lacks. It needs no job server, because its pod runs the command itself."""


def render_run(
    config_path: str,
    overrides: list[str],
    pods: PodOptions,
    cluster: ClusterOptions,
    *,
    nodes: WorkerNodes,
    retries: int,
    ttl: int | None,
) -> None:
    """Print a ConfigMap with the configuration, a network policy, and the RayJob or the plain objects that run it.

    `zoray render --help` describes the arguments. The image must have the version of Ray that is installed here.

    Raises:
        DataError: Data that go from this machine to the run's bucket do not fit the task.
        ConfigError, ModelError: The run does not fit its model.
    """
    of_nodes = partial(gpu_keys, count=lambda needed: needed if nodes.gpus else 0)
    run_file = RunFile(config_path, overrides, take_parent=on_cluster, of_machines=of_nodes)
    with leaving_remote_data():
        local = run_file.complete()
    if run_file.default_pass.waits_for_gpus and nodes.gpus:
        local = run_file.default_pass.applied(local, nodes.gpus)
    policy = policy_of(local)
    policy.check_pods(cluster.plain)
    _check_combination(local, cluster)
    nodes.check_accelerator(local)
    name = job_name(local, Path(config_path).stem)
    for paths, held_out in policy.data_sets():
        if not all(map(exists, listed(paths))):
            continue
        try:
            policy.check_rows(paths, held_out)  # KubeRay would repeat their error with each retry
        except DataError as error:
            if is_uri(local.output_dir) and ("eval" if held_out else "train") in policy.bucket_data:
                raise  # the objects name these very files
            print(f"warning: the job will fail unless the cluster has other data there. {error}", file=sys.stderr)
    shapes = checked_shapes(local, has_memory=bool(pods.memory))
    uploaded = with_inputs_in_bucket(local, local.output_dir, upload=False)
    keys: dict[str, object] = {"run_name": name, "metrics_port": METRICS_PORT}
    keys["accelerator_type"] = None  # Ray's autoscaler would add no pod for it: it does not know a new pod's GPU
    if not run_file.has_rate:  # the head finds the default, or keeps the rate of a run that is lengthened
        keys["learning_rate"] = None
    config = with_cluster_paths(uploaded, config_path).model_copy(update=keys)

    claim = pods.storage_claim or (None if is_uri(local.output_dir) else "zoray")
    job = templates.read_ray_job(name, pods.image, claim)
    labels = dict(job["metadata"]["labels"])
    per_replica = cluster.pods_per_replica
    max_replicas = config.replicas if cluster.queue else cluster.max_replicas or default_max_replicas(config)
    limit = None if cluster.plain else max_replicas
    traffic = known_traffic(local, shapes, limit)
    _fill_pods(job, config, pods.memory or worker_memory(local, per_replica, shapes, traffic), per_replica, nodes)
    disk = pods.disk or worker_disk(local, shapes, processes_per_pod(local, per_replica), has_volume=bool(claim))
    request_disk(worker_group(job)["template"], disk)
    if claim and any(is_uri(model or "") for model in (uploaded.model, uploaded.teacher)):
        cache_on_volume(job)
    autoscales = not (cluster.plain or cluster.queue)
    wait = 0 if cluster.wait is None and nodes.spot else cluster.wait
    if wait is not None:
        _wait_for_workers(job, wait, autoscales)
    size_store(worker_group(job), local, traffic, per_replica)
    head_needs = size_head(job, local, traffic, cluster.head_memory)
    if cluster.head_on_gpu_nodes:
        tolerate_as_workers(job)
    for group in (head_group(job), worker_group(job)):
        pods.give_credentials(group["template"])
    objects = [_config_map(name, keys_to_send(run_file, config) | config.scheduled_keys)]  # in JSON, steps are texts
    if cluster.network_policy:
        objects += templates.read_template("network-policy.yaml", name)
    groups = job["spec"]["rayClusterSpec"]["workerGroupSpecs"]
    if cluster.plain:
        objects += plain_objects(job, auth=cluster.auth, retries=retries, ttl=ttl, pods_per_replica=per_replica)
    else:
        _fill_ray_job(job, config, cluster.auth, retries, ttl)
        _limit_replicas(job, config, max_replicas, per_replica, has_spare=not (cluster.queue or cluster.max_replicas))
        if cluster.queue:
            _put_in_queue(job, cluster.queue)
        groups[:] = policy.worker_groups(worker_group(job))
        objects.append(job)
    in_one_zone = per_replica > 1 and not cluster.any_zone
    for group in groups if in_one_zone else ():
        keep_in_one_zone(group)
    for described in objects:
        described["metadata"]["namespace"] = pods.namespace
        described["metadata"].setdefault("labels", labels)
    print(dump_manifests(objects), end="")
    notes = count_notes(local, limit, per_replica) + [ZONE_NOTE] * in_one_zone
    notes.append(head_note(job, head_needs, autoscales, cluster.head_on_gpu_nodes))
    notes += scaling_notes(local, limit, autoscales) + policy.cluster_notes()
    if shapes is not None:
        notes += volume_notes(local, shapes, model_bytes(local) if claim else 0)
    notes += disk_notes(disk) + nodes.spot_notes()
    for note in notes + nodes.device_notes(local) + _upload_notes(local, config_path, overrides):
        print(f"note: {note}", file=sys.stderr)


def job_name(config: RunConfig, stem: str) -> str:
    """Return the name of the run and of its objects: `run_name`, or one made from the name of the configuration's file.

    Raises:
        ConfigError: Kubernetes would refuse the name.
    """
    name = new_name(config, re.sub("[^a-z0-9]+", "-", stem.lower())[:40])
    if not re.fullmatch("[a-z]([-a-z0-9]{0,45}[a-z0-9])?", name):
        advice = "use at most 47 lower-case letters, digits and '-', beginning with a letter"
        raise ConfigError(f"{name!r} cannot name Kubernetes objects.", where="run_name", advice=advice)
    return name


def _check_combination(config: RunConfig, cluster: ClusterOptions) -> None:
    if cluster.plain and cluster.queue:
        what = "Kueue would admit the head and the workers of a plain run separately."
        raise ConfigError(what, where="--queue", advice="leave out --plain or --queue")
    if config.memory.shards % cluster.pods_per_replica:
        what = f"A replica's {config.memory.shards} shards cannot be divided among {cluster.pods_per_replica} pods."
        raise ConfigError(what, where="--pods-per-replica", advice="give a number that divides memory.shards")
    if cluster.max_replicas is None:
        return
    if cluster.plain or cluster.queue:
        what = (
            "Kueue admits a fixed number of pods." if cluster.queue else "`kubectl scale` has no limit for a plain run."
        )
        raise ConfigError(what, where="--max-replicas", advice="leave it out")
    if cluster.max_replicas < config.replicas:
        what = f"The run begins with {config.replicas} replicas, which is more than {cluster.max_replicas}."
        raise ConfigError(what, where="--max-replicas", advice=f"give at least {config.replicas}, or lower `replicas`")


def _config_map(name: str, keys: dict[str, object]) -> Object:
    """Return the run's ConfigMap. It is immutable: a changed run file would otherwise fail only at the next head."""
    data = {"run.yaml": dump_yaml(keys), "ray_bootstrap_config.yaml": "{}"}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "immutable": True, "data": data}


def _fill_pods(job: Object, config: RunConfig, memory: str, pods_per_replica: int, nodes: WorkerNodes) -> None:
    """Fill in the pod templates, which the RayJob and the plain objects share."""
    workers = worker_group(job)
    size_workers(workers, config, memory, pods_per_replica)
    if config.coordinator_node == "worker":
        container(workers["template"])["ports"] = [{"name": "zoray-metrics", "containerPort": METRICS_PORT}]
    nodes.place(workers["template"]["spec"])
    nodes.place_head(head_group(job)["template"]["spec"])


def _wait_for_workers(job: Object, minutes: int, autoscales: bool) -> None:
    """Let a start wait this long for its first worker, or with 0 without a limit."""
    for group in (head_group(job), worker_group(job)):
        container(group["template"])["env"].append({"name": "ZORAY_WAIT_MINUTES", "value": str(minutes)})
    if autoscales:  # KubeRay submits the job only once these pods run, and its deadline is meant for the head
        worker_group(job).update(replicas=0, minReplicas=0)
    elif minutes:
        job["spec"]["preRunningDeadlineSeconds"] = 60 * minutes
    else:
        del job["spec"]["preRunningDeadlineSeconds"]


def _fill_ray_job(job: Object, config: RunConfig, auth: bool, retries: int, ttl: int | None) -> None:
    spec = job["spec"]
    spec["backoffLimit"] = retries
    if ttl is not None:
        spec["ttlSecondsAfterFinished"] = ttl
    spec["metadata"]["zoray_run"] = f"{config.output_dir.rstrip('/')}/{config.run_name}"
    spec["rayClusterSpec"]["rayVersion"] = version("ray")
    if not auth:
        del spec["rayClusterSpec"]["authOptions"]
        # From 2.61 on, Ray demands a token unless it is told not to.
        pods = [container(group["template"]) for group in (head_group(job), worker_group(job))]
        for process in (*pods, spec["rayClusterSpec"]["autoscalerOptions"]):
            process["env"].append({"name": "RAY_AUTH_MODE", "value": "disabled"})


def _limit_replicas(job: Object, config: RunConfig, replicas: int, pods_per_replica: int, has_spare: bool) -> None:
    """Let the autoscaler add pods for up to `replicas` replicas, and tell `zoray scale` and the coordinator.

    Args:
        has_spare: Whether it may add the pods of one more. A bad pod stays until its replacement runs, or that could
            get the same GPU.
    """
    pods = pods_for(config.model_copy(update={"replicas": replicas}), pods_per_replica)
    spare = pods_per_replica * has_spare
    worker_group(job)["maxReplicas"] = pods + spare
    for group in (head_group(job), worker_group(job)):
        for name, count in (("ZORAY_MAX_REPLICAS", pods), ("ZORAY_SPARE_REPLICAS", spare)):
            value = str(replicas_on(count, config, pods_per_replica))
            container(group["template"])["env"].append({"name": name, "value": value})


def _put_in_queue(job: Object, queue: str) -> None:
    """Let Kueue admit the job. It admits a fixed number of pods, so there is no autoscaler.

    Its webhook suspends a new job. With `suspend` in the manifest, applying it again would delete the running cluster.
    """
    job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] = queue
    cluster = job["spec"]["rayClusterSpec"]
    cluster["enableInTreeAutoscaling"] = False
    del cluster["autoscalerOptions"]
    workers = worker_group(job)
    workers["replicas"] = workers["minReplicas"] = workers["maxReplicas"]


def _upload_notes(config: RunConfig, config_path: str, overrides: list[str]) -> list[str]:
    """Return how the files of this machine reach the pods. A bucket takes any path, the volume only those within it."""
    in_bucket = is_uri(config.output_dir)
    files = local_files(config, config_path)
    if outside := [path for path in files if not in_bucket and not (VOLUME / path).is_relative_to(VOLUME)]:
        advice = "move it beside the configuration, and render again"
        return [f"{path} is only on this machine: {advice}" for path in outside]
    storage = "the bucket" if in_bucket else "the cluster's volume"
    upload = shlex.join(["zoray", "upload", config_path, *overrides])
    return [f"{storage} must have {', '.join(files)}; `{upload}` copies them"] if files else []


def plain_objects(ray_job: Object, *, auth: bool, retries: int, ttl: int | None, pods_per_replica: int) -> list[Object]:
    """Return the objects that run what a RayJob would. They take its pod templates over, and change them."""
    name = ray_job["metadata"]["name"]
    objects = templates.read_template("plain.yaml", name)
    if account := head_group(ray_job)["template"]["spec"].get("serviceAccountName"):
        objects = _with_account(objects, account)
    if not _has_volume(head_group(ray_job)["template"]):
        objects = _with_secret(objects, f"{name}-pods")
    spec_of = {described["kind"]: described["spec"] for described in objects if "spec" in described}

    train = shlex.split(ray_job["spec"]["entrypoint"])
    head = _pod(head_group(ray_job), name, "head", auth)
    container(head)["command"] += [f"--config={train[-1]}", f"--pods-per-replica={pods_per_replica}", "--", *train]
    container(head)["ports"] = [port for port in container(head)["ports"] if port["name"] not in _UNUSED_PORTS]
    container(head)["env"] += [
        {"name": "RAY_ADDRESS", "value": "auto"},
        from_field("ZORAY_JOB_UID", "metadata.labels['batch.kubernetes.io/controller-uid']"),
    ]
    # The run's lock names its host. So a new head need not wait for the lock of a killed one to grow stale.
    head["spec"]["hostname"] = f"{name}-head"
    spec_of["Job"].update(backoffLimit=retries, template=head)
    if ttl is not None:
        spec_of["Job"]["ttlSecondsAfterFinished"] = ttl

    worker = _pod(worker_group(ray_job), name, "worker", auth)
    worker["spec"]["restartPolicy"] = "Always"
    # A worker has no Ray while it waits for a head. It watches its raylet itself.
    del container(worker)["startupProbe"], container(worker)["livenessProbe"]
    spec_of["Deployment"]["template"] = worker
    return objects


def _with_account(objects: list[Object], account: str) -> list[Object]:
    """Bind the run's Role to the user's account. That is not among the objects, which are deleted with the run."""
    (binding,) = (described for described in objects if described["kind"] == "RoleBinding")
    binding["subjects"][0]["name"] = account
    return [described for described in objects if described["kind"] != "ServiceAccount"]


def _has_volume(pod: Object) -> bool:
    return any("persistentVolumeClaim" in volume for volume in pod["spec"]["volumes"])


def _with_secret(objects: list[Object], name: str) -> list[Object]:
    """Add the Secret of `pods.PodFiles`. It names no data, so applying it again removes none."""
    (role,) = (described for described in objects if described["kind"] == "Role")
    rule = {"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get", "patch"]}
    role["rules"].append(rule)
    return [{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}, *objects]


def _pod(group: Object, name: str, role: str, auth: bool) -> Object:
    """Return a group's pod template, which runs `zoray pod ROLE` with the group's options of `ray start`."""
    pod: Object = group["template"]
    pod["metadata"]["labels"]["app.kubernetes.io/component"] = role
    pod["spec"].setdefault("serviceAccountName", f"{name}-pods")
    pod["spec"]["automountServiceAccountToken"] = True
    options = {**group["rayStartParams"], "node-ip-address": "$(POD_IP)"}
    container(pod)["command"] = ["zoray", "pod", role, name, *(f"--ray=--{key}={options[key]}" for key in options)]
    if not _has_volume(pod):
        container(pod)["command"].append("--secret")
    environment = container(pod)["env"]
    next(variable for variable in environment if variable["name"] == JOB_VARIABLE)["value"] = f"job/{name}"
    environment.append(from_field("POD_IP", "status.podIP"))
    environment.append({"name": "RAY_AUTH_MODE", "value": "token" if auth else "disabled"})
    if auth:
        # The head makes the token, so no manifest contains it. Whoever mounts the volume can change the run anyway.
        environment.append({"name": "RAY_AUTH_TOKEN_PATH", "value": str(VOLUME / ".pods" / name / "token")})
    return pod
