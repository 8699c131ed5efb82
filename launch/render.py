"""`zoray render`: a run as a KubeRay job, filled into `k8s/base/run/rayjob.yaml`, which explains its fields."""

from __future__ import annotations

import math
import re
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import yaml

from zoray.config import RunConfig, dump, load
from zoray.errors import ConfigError, ModelError
from zoray.runs import new_name
from zoray.stores import exists

TEMPLATE = Path(__file__).with_name("rayjob.yaml")
METRICS_PORT = 9464
UNKNOWN_MEMORY = "8Gi"
GPU = "nvidia.com/gpu"
SPOT_LABELS = {
    "cloud.google.com/gke-spot": "true",
    "eks.amazonaws.com/capacityType": "SPOT",
    "karpenter.sh/capacity-type": "spot",
    "kubernetes.azure.com/scalesetpriority": "spot",
}
OPTION_FORMATS = {
    "--image": (r"(?![/:])[^\s\\]*[^\s\\/:]", "set --image or ZORAY_IMAGE to a name such as registry.example/zoray:1"),
    "--storage-claim": (r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?", "write a name that `kubectl get pvc` lists"),
    "--memory": (r"\d*\.?\d+(k|Ki|[MGT]i?)", "write a number and a unit, such as 16Gi or 2500Mi"),
}
"""The pattern that an option must match, and the advice if it does not."""


def render(
    config_path: str,
    overrides: list[str],
    *,
    image: str,
    namespace: str,
    claim: str,
    memory: str | None,
    spot: bool,
    queue: str | None,
    auth: bool,
    retries: int,
    ttl: int,
    pods_per_replica: int = 1,
) -> None:
    """Print a ConfigMap with the configuration and the RayJob that runs it.

    `zoray render --help` describes the arguments. The image must have the version of Ray that is installed here.

    Raises:
        ConfigError: an option or the configuration is wrong, or run_name cannot name a RayJob.
    """
    check_options({"--image": image, "--storage-claim": claim, "--memory": memory or None})
    config = load(config_path, overrides)
    name = job_name(config, Path(config_path).stem)
    if re.search("[$`]", config.output_dir):
        # KubeRay puts the job's metadata into a shell command, in double quotes, and escapes neither.
        what = f"KubeRay's shell would expand {config.output_dir!r}."
        raise ConfigError(what, where="output_dir", advice="name a folder without $ and `")
    if config.memory.shards % pods_per_replica:
        what = f"A replica's {config.memory.shards} shards cannot be divided among {pods_per_replica} pods."
        raise ConfigError(what, where="--pods-per-replica", advice="give a number that divides memory.shards")
    memory = memory or worker_memory(config, pods_per_replica)
    for folder in (Path(config_path).resolve().parent, Path.cwd()):
        config = paths_relative_to(folder, config)
    config = config.model_copy(update={"run_name": name, "metrics_port": METRICS_PORT})

    text = TEMPLATE.read_text().replace("first-run", name).replace("claimName: zoray", f"claimName: {claim!r}")
    text = re.sub("image: .*", f"image: {image!r}", text)
    job = yaml.safe_load(text)
    spec, cluster = job["spec"], job["spec"]["rayClusterSpec"]
    spec |= {"backoffLimit": retries, "ttlSecondsAfterFinished": ttl}
    spec["metadata"]["zoray_run"] = f"{config.output_dir}/{name}"
    cluster["rayVersion"] = version("ray")
    (group,) = cluster["workerGroupSpecs"]
    size_workers(group, config, memory, pods_per_replica)
    if spot:
        prefer_spot(group["template"]["spec"])
        avoid_spot(cluster["headGroupSpec"]["template"]["spec"])
    if auth:
        cluster["authOptions"] = {"mode": "token"}
    if queue:
        # Kueue admits a fixed number of pods.
        job["metadata"]["labels"] = {**job["metadata"]["labels"], "kueue.x-k8s.io/queue-name": queue}
        spec["suspend"], cluster["enableInTreeAutoscaling"] = True, False
        del cluster["autoscalerOptions"]
        group["replicas"] = group["minReplicas"] = group["maxReplicas"]
    job["metadata"]["namespace"] = namespace
    config_map = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": namespace},
        "data": {"run.yaml": dump(config)},
    }
    print(yaml.dump_all([config_map, job], Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=120), end="")
    if not config.gpus_per_replica:
        print("note: the replicas use processors; add gpus_per_replica=1 for GPUs", file=sys.stderr)
    if config.replicas > (passes := len(config.passes)):
        advice = config.estimator_rule.more_passes
        print(f"note: only {passes} of {config.replicas} replicas work at a time: {advice}", file=sys.stderr)
    modules = [f"{each.partition(':')[0].replace('.', '/')}.py" for each in config.functions]
    own = [module for module in modules if not module.startswith("zoray/")]
    for path in (*config.files, *own):
        if any(exists(place / path) for place in (Path(config_path).parent, Path.cwd())):
            where = f"must be on the cluster's volume, as {Path('/zoray', path)}"
            if Path(path).is_absolute() and not Path(path).is_relative_to("/zoray"):
                where = "is only on this machine: move it beside the configuration, and render again"
            print(f"note: {path} {where}", file=sys.stderr)


def check_options(given: dict[str, str | None]) -> None:
    """Raise a ConfigError for a value in the wrong format. Kubernetes would accept `16` as 16 bytes of memory."""
    for option, value in given.items():
        pattern, advice = OPTION_FORMATS[option]
        if value is not None and not re.fullmatch(pattern, value):
            raise ConfigError(f"{value!r} has the wrong format.", where=option, advice=advice)


def job_name(config: RunConfig, stem: str) -> str:
    """Name of the run and of its objects: `run_name`, or one made from the name of the configuration's file.

    Raises:
        ConfigError: Kubernetes would refuse the name.
    """
    name = new_name(config, re.sub("[^a-z0-9]+", "-", stem.lower())[:40])
    if not re.fullmatch("[a-z]([-a-z0-9]{0,45}[a-z0-9])?", name):
        raise ConfigError(
            f"{name!r} cannot be the name of a RayJob.",
            where="run_name",
            advice="use at most 47 lower-case letters, digits and '-', beginning with a letter",
        )
    return name


def paths_relative_to(folder: Path, config: RunConfig) -> RunConfig:
    """The configuration with the paths of model, data and functions inside `folder` relative to it."""

    def moved(path: str | None) -> str | None:
        return str(Path(path).relative_to(folder)) if path and Path(path).is_relative_to(folder) else path

    paths = {key: moved(getattr(config.task, key)) for key in ("train", "eval", "functions_dir")}
    task = config.task.model_copy(update=paths)
    if config.trainable_rule.files:
        ((name, settings),) = vars(config.trainable).items()
        section = type(config.trainable)(**{name: settings.model_copy(update={"file": moved(settings.file)})})
        config = config.model_copy(update={"trainable": section})
    return config.model_copy(update={"model": moved(config.model), "task": task})


def replicas_per_pod(config: RunConfig) -> int:
    """One, or as many as share a GPU: a pod has whole GPUs."""
    gpus = config.needs["GPU"]
    return int(1 / gpus + 1e-9) if 0 < gpus < 1 else 1


def worker_memory(config: RunConfig, pods_per_replica: int = 1) -> str:
    """Memory of a worker pod, with 20 % and 1 GiB to spare: for errors of the estimate and for Ray's own processes."""
    from zoray.planning import host_bytes

    try:
        need = 1.2 * replicas_per_pod(config) * host_bytes(config) / pods_per_replica
    except ModelError as error:
        print(
            f"note: --memory is {UNKNOWN_MEMORY}, because the model cannot be read here: {error.what}", file=sys.stderr
        )
        return UNKNOWN_MEMORY
    return f"{math.ceil(need / 2**20) + 1024}Mi"


def size_workers(group: dict[str, Any], config: RunConfig, memory: str, pods_per_replica: int = 1) -> None:
    """Let the worker group grow to all replicas, and give each pod what its replicas, or its shards of one, need."""
    share = replicas_per_pod(config) if pods_per_replica == 1 else 1
    gpus = math.ceil(config.needs["GPU"] / pods_per_replica)
    cpus = share * int(config.needs["CPU"]) // pods_per_replica
    group["maxReplicas"] = math.ceil(config.replicas / share) * pods_per_replica
    group["rayStartParams"]["num-cpus"] = str(cpus)
    amounts = {"cpu": str(cpus), "memory": memory}
    pod = group["template"]["spec"]
    if gpus:
        group["rayStartParams"]["num-gpus"] = amounts[GPU] = str(gpus)
        pod["tolerations"] = [tolerate(GPU)]
    # One processor more for Ray's own processes.
    pod["containers"][0]["resources"] = {"requests": amounts, "limits": {**amounts, "cpu": str(cpus + 1)}}


def prefer_spot(pod: dict[str, Any]) -> None:
    """Let a pod run on the spot machines of GKE, EKS, Karpenter and AKS, and prefer them."""
    pod["tolerations"] = [*pod.get("tolerations", []), *map(tolerate, SPOT_LABELS)]
    pod["affinity"] = {
        "nodeAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "preference": {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}}
                for key, value in SPOT_LABELS.items()
            ]
        }
    }


def avoid_spot(pod: dict[str, Any]) -> None:
    """Keep a pod off the spot machines."""
    others = [{"key": key, "operator": "NotIn", "values": [value]} for key, value in SPOT_LABELS.items()]
    needed = {"nodeSelectorTerms": [{"matchExpressions": others}]}
    pod["affinity"] = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": needed}}


def tolerate(taint: str) -> dict[str, str]:
    """Lets a pod run on machines with this taint."""
    return {"key": taint, "operator": "Exists", "effect": "NoSchedule"}


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: Any) -> bool:
        """Write repeated parts out."""
        return True


def _text(dumper: _Dumper, text: str) -> yaml.Node:
    # PyYAML leaves `y` and `1e3` unquoted, and kubectl would read them as a truth value and a number.
    quote = "'" if re.fullmatch(r"[yYnN]|\d[-\d.eE]*", text) else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style="|" if "\n" in text else quote)


_Dumper.add_representer(str, _text)
