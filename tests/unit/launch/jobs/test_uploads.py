"""The inputs that a head lacks go up with the job, and stay with the run. The head is a stand-in."""

import io
import json
import os
import shlex
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

import pytest

from launch.commands import job as on_head
from launch.jobs import in_job, package
from launch.jobs.advice import for_remote_user
from launch.jobs.job_client import JobServer
from launch.jobs.run_code import code_of
from launch.jobs.submit import resume, submit
from launch.results.uploaded_metrics import with_uploads
from zoray.errors import ConfigError, ModelError, ResourceError
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder
from zoray.run_file.load import load
from zoray.run_file.uploads import KEPT, UPLOAD, as_submitted, name_in_upload
from zoray.schema import RunConfig
from zoray.system.release import __version__

ADDRESS = "127.0.0.1:1"
FILES = {
    "run.yaml": "{model: model, max_steps: 2, run_name: a, task: {kind: causal_lm, train: data, text_column: text}}",
    "model/config.json": '{"max_position_embeddings": 256, "hidden_size": 8}',
    "data/it's $a.jsonl": '{"text": "a"}\n',
    "scores.py": "import helper\ndef score(outputs, batch): ...",
    "helper.py": "",
    "unused.py": "",
    ".env": "HF_TOKEN=secret",
}
WITH_CODE = ["objective=scores:score", "method=mezo", "learning_rate=0.1"]
PRIVATE = ["optimizer=adamw", "privacy={epsilon: 3, delta: 1.0e-5, key: key}"]


@pytest.fixture
def head(tmp_path, monkeypatch):
    """A head with the paths in `sizes`, which notes its `jobs` and the `package`. The test is in a project."""
    for name, text in FILES.items():
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "project")
    head = SimpleNamespace(version=__version__, sizes={}, digests={}, jobs=[], package=None)

    def run_command(server, *words, runtime_env):
        if words == ("--version",):
            return f"zoray {head.version}", 0
        if head.version == "0.4.0":
            return "No such command 'job'", 2
        if words[1] == "code":
            return json.dumps({"code": code_of(RunFolder.find(words[-1]))}), 0
        sizes = {path: size for path, size in head.sizes.items() if path in words}
        return json.dumps({"version": head.version, "sizes": sizes, "digests": head.digests}), 0

    def put_package(server, uri, chunks, size):
        head.package = ZipFile(io.BytesIO(b"".join(chunks)))
        head.names = {name.removeprefix(f"{UPLOAD}/") for name in head.package.namelist()}

    monkeypatch.setattr(JobServer, "history", lambda _: [])
    monkeypatch.setattr(JobServer, "run_command", run_command)
    monkeypatch.setattr(JobServer, "has_package", lambda *_: False)
    monkeypatch.setattr(JobServer, "put_package", put_package)
    monkeypatch.setattr(JobServer, "submit", lambda _, *job: head.jobs.append(job))
    monkeypatch.setattr("launch.jobs.submit.print_output", lambda *_: None)
    return head


def sent_keys(head):
    return json.loads(shlex.split(head.jobs[-1][0])[-1])


def test_what_the_run_reads_is_uploaded_and_outlasts_the_upload_and_a_move(head, tmp_path, monkeypatch):
    head.sizes = {os.getcwd(): None}  # a folder of the same name does not have the code
    submit(
        "run.yaml",
        ["objective=scores:score", "method=mezo", "learning_rate=0.1", f"output_dir={tmp_path}/runs"],
        ADDRESS,
    )
    assert head.names == FILES.keys() - {"run.yaml", "unused.py", ".env"}
    unpacked = tmp_path / "py_modules_files/_ray_pkg_0"
    head.package.extractall(unpacked)
    monkeypatch.syspath_prepend(unpacked)
    monkeypatch.chdir(tmp_path)
    config = RunConfig.model_validate(in_job.with_unpacked_paths(sent_keys(head)))
    folder = RunFolder.create(config, "")
    in_job.keep_uploads(config, folder)
    shutil.rmtree(unpacked)
    config = RunFolder(folder.path.rename(tmp_path / "moved")).config()
    kept = tmp_path / "moved" / KEPT
    assert (config.model, config.task.train, config.task.functions_dir) == (f"{kept}/model", f"{kept}/data", str(kept))
    assert all((kept / name).read_text() == FILES[name] for name in head.names)


def test_code_at_the_root_of_a_working_directory_is_found_there(head, monkeypatch):
    submit("run.yaml", ["objective=scores:score", "method=mezo", "learning_rate=0.1"], ADDRESS, working_dir=Path("."))
    started = []
    monkeypatch.setattr("launch.commands.train.train", lambda path: started.append(load(path)))
    on_head.train("a", json.dumps(sent_keys(head)))
    assert started[0].task.functions_dir == os.getcwd()


@pytest.mark.parametrize("is_same", [True, False])
def test_data_stay_here_only_if_the_head_has_the_same(is_same, head):
    rows = os.path.abspath("data/it's $a.jsonl")
    head.sizes = {rows: os.path.getsize(rows)}
    head.digests = package.describe_paths([rows])["digests"] if is_same else {rows: "of older rows"}
    submit("run.yaml", [f"task.train={rows}", "task.eval=only/there.jsonl"], ADDRESS)
    task = sent_keys(head)["task"]
    assert task["eval"] == "only/there.jsonl"
    assert (task["train"] == rows) == is_same == ("data/it's $a.jsonl" not in head.names)


def test_held_out_rows_and_code_of_an_evaluation_are_found_in_their_packages(head, tmp_path, monkeypatch):
    words, uris = package.upload_held_out(JobServer(ADDRESS), ["--json", "task.eval=data/it's $a.jsonl"])
    code, rows = tmp_path / "py_modules_files" / "code", tmp_path / "py_modules_files" / "rows"
    (code / UPLOAD).mkdir(parents=True)
    head.package.extractall(rows)
    monkeypatch.setattr("sys.path", [str(code), str(rows), *sys.path])
    flag, held_out = with_uploads(words)
    (path,) = json.loads(held_out.removeprefix("task.eval="))
    assert (flag, len(uris)) == ("--json", 1) and Path(path).read_text() == FILES["data/it's $a.jsonl"]
    assert package.upload_held_out(JobServer(ADDRESS), ["task.eval=only/there"]) == (["task.eval=only/there"], [])


def test_a_second_run_on_a_metrics_port_gets_a_warning(head, monkeypatch, capsys):
    jobs = lambda _: [("a", {"status": "RUNNING", "metadata": job[1]}) for job in head.jobs[:1]]  # noqa: E731
    monkeypatch.setattr(JobServer, "history", jobs)
    for name, port in (("a", 9464), ("b", 9465), ("c", 9464)):
        submit("run.yaml", [f"run_name={name}", f"metrics_port={port}"], ADDRESS)
        assert ("metrics_port" in capsys.readouterr().err) == (name == "c")


@pytest.mark.parametrize("keys", [PRIVATE, ["optimizer=adamw", "task.train=null", "sites={north: {train: data}}"]])
def test_hidden_data_and_keys_stay_and_are_not_evaluated_from_afar(keys, head):
    make_key(os.path.abspath("key"))
    submit("run.yaml", keys, ADDRESS)
    assert head.names == {"model/config.json"}
    with pytest.raises(ConfigError, match="hidden"):
        on_head.offer("link", ["answers", RunFolder.create(load("run.yaml", keys), "").address])


def test_private_data_in_the_models_folder_are_refused(head):
    Path("model/rows.jsonl").write_text('{"text": "a"}\n')
    with pytest.raises(ConfigError, match=r"rows\.jsonl"):
        submit("run.yaml", [*PRIVATE, "task.train=model/rows.jsonl"], ADDRESS)
    assert head.package is None


@pytest.mark.parametrize("limit", ["_LARGEST_REQUEST", "LARGEST_PACKAGE"])
def test_what_is_too_large_is_refused_before_the_job(limit, head, monkeypatch):
    monkeypatch.setattr(package, limit, 1000)
    Path("model/model.safetensors").write_bytes(os.urandom(2000))
    with pytest.raises(ConfigError, match=r"(?s)model.*output_dir=s3://"):
        submit("run.yaml", [], ADDRESS)
    assert head.package is None and not head.jobs


def test_a_head_that_is_too_old_is_named_before_the_job(head):
    head.version = "0.4.0"
    with pytest.raises(ResourceError, match=f"{head.version}.*{__version__}"):
        submit("run.yaml", [], ADDRESS)
    assert head.package is None and not head.jobs


def test_another_version_is_named_and_gets_the_job(head, capsys):
    head.version = "9.0.0"
    submit("run.yaml", [], ADDRESS)
    assert head.jobs and head.version in capsys.readouterr().err


@pytest.mark.parametrize("limit", [1, 2])
def test_code_stays_behind_only_if_the_head_has_every_file_alike(limit, head):
    Path("helper.py").write_text("LIMIT = 1")
    vars(head).update(package.describe_paths([os.path.abspath(name) for name in ("scores.py", "helper.py")]))
    Path("helper.py").write_text(f"LIMIT = {limit}")
    submit("run.yaml", WITH_CODE, ADDRESS)
    assert head.names & {"scores.py", "helper.py"} == ({"scores.py", "helper.py"} if limit == 2 else set())


@pytest.fixture
def failed(head, tmp_path, monkeypatch):
    """The folder of a submitted run that has its copy of the code. The head remembers its job."""
    submit("run.yaml", [*WITH_CODE, f"output_dir={tmp_path}/runs"], ADDRESS)
    unpack(head, tmp_path / "py_modules_files/first", monkeypatch)
    config = RunConfig.model_validate(in_job.with_unpacked_paths(sent_keys(head)))
    folder = RunFolder.create(config, "")
    in_job.keep_uploads(config, folder)
    ended = {"status": "FAILED", "job_id": "01"}
    monkeypatch.setattr(JobServer, "history", lambda _: [("a", ended | {"metadata": job[1]}) for job in head.jobs])
    head.package = None
    return folder


def unpack(head, folder, monkeypatch):
    head.package.extractall(folder)
    monkeypatch.syspath_prepend(folder)


def test_a_fixed_module_arrives_with_a_plain_resume_from_any_folder(failed, head, tmp_path, monkeypatch):
    resume("a", [], ADDRESS)
    assert head.package is None
    Path("helper.py").write_text("import unused")
    monkeypatch.chdir(tmp_path)
    resume("a", ["replicas=3", "--repair"], ADDRESS)
    unpack(head, tmp_path / "py_modules_files/second", monkeypatch)
    configs = []
    monkeypatch.setattr("launch.training.train.continue_run", lambda _, config, *__: configs.append(config))
    on_head.app(shlex.split(head.jobs[-1][0])[3:], standalone_mode=False)
    assert Path(configs[0].task.functions_dir, "helper.py").read_text() == "import unused"
    assert head.names == {"scores.py", "helper.py", "unused.py"} and configs[0].replicas == 3


def test_code_of_an_unknown_folder_is_named_and_taken_only_on_request(failed, head, capsys):
    head.jobs.clear()
    Path("helper.py").write_text("LIMIT = 2")
    capsys.readouterr()
    resume(failed.address, [], ADDRESS)
    in_job.report_copied_code(failed.address, [], "runs")
    remote, local = capsys.readouterr().err.splitlines()
    assert "helper.py" in remote and remote.endswith("--working-dir .") and head.package is None
    assert "helper.py" in local and local.endswith("task.functions_dir=.")
    resume(failed.address, [], ADDRESS, working_dir=Path("."))
    assert head.package.read(f"{UPLOAD}/helper.py") == b"LIMIT = 2"


def test_a_fix_with_bad_syntax_is_refused_before_the_job(failed, head):
    Path("helper.py").write_text("def")
    with pytest.raises(ConfigError, match=r"helper\.py"):
        resume("a", [], ADDRESS)
    assert len(head.jobs) == 1


def test_a_working_directory_goes_up_again_unless_it_has_grown_too_large(failed, head, monkeypatch, capsys):
    resume("a", [], ADDRESS, working_dir=Path("."))
    resume("a", [], ADDRESS)
    assert head.jobs[-1][2]["working_dir"] == os.getcwd()
    run_command = JobServer.run_command

    def refuse_folders(server, *words, runtime_env):
        if "working_dir" in runtime_env:
            raise ConfigError("It is too large.")
        return run_command(server, *words, runtime_env=runtime_env)

    monkeypatch.setattr(JobServer, "run_command", refuse_folders)
    resume("a", [], ADDRESS)
    assert "working_dir" not in head.jobs[-1][2] and "too large" in capsys.readouterr().err


def test_the_advice_to_resume_has_the_working_directory(head):
    submit("run.yaml", [], ADDRESS, working_dir=Path("."))
    advice = for_remote_user("  zoray resume a", ADDRESS, {"metadata": head.jobs[0][1]})
    assert advice.split()[3:] == ["--working-dir", ".", "--address", ADDRESS] and head.package is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ignore_file", "pattern", "sent"),
    [
        (".gitignore", "*.jsonl", {"data/it's $a.jsonl"}),
        (".rayignore", "data/", {"data/it's $a.jsonl"}),
        ("model/.gitignore", "*.safetensors", {"model/config.json", "model/model.safetensors"}),
        (".gitignore", "helper.py", {"scores.py", "helper.py"}),
        (".gitignore", "unused.py\n.env", set()),
    ],
)
def test_inputs_that_ray_leaves_out_of_a_working_directory_are_uploaded(ignore_file, pattern, sent, head, monkeypatch):
    project = Path.cwd()
    Path("model/model.safetensors").write_text("weights")
    Path(ignore_file).write_text(pattern)
    submit("run.yaml", [*WITH_CODE, f"output_dir={project.parent}/runs"], ADDRESS, working_dir=Path("."))
    if not sent:
        assert head.package is None
        return
    assert {as_submitted(f"/{UPLOAD}/{name}") for name in head.names} == {str(project / name) for name in sent}
    unpack(head, project.parent / "py_modules_files/first", monkeypatch)
    job = project.parent / "runtime_resources/working_dir_files/_ray_pkg_0"
    shutil.copytree(project, job, ignore=shutil.ignore_patterns(pattern.rstrip("/")))
    monkeypatch.chdir(job)
    started = []
    monkeypatch.setattr("launch.commands.train.train", lambda path: started.append(load(path)))
    on_head.train("a", json.dumps(sent_keys(head)))
    folder = RunFolder.create(started[0], "")
    in_job.keep_uploads(started[0], folder)
    for config in (started[0], folder.config()):  # the stored run does not take the part that the job's folder has
        assert (
            Path(config.model, "model.safetensors").exists() and Path(config.task.functions_dir, "helper.py").exists()
        )
        assert Path(config.task.train, "it's $a.jsonl").exists()


def test_an_ignored_module_reaches_a_resumed_run_beside_its_working_directory(failed, head):
    resume("a", [], ADDRESS, working_dir=Path("."))
    Path(".gitignore").write_text("helper.py")
    Path("helper.py").write_text("LIMIT = 2")
    resume("a", [], ADDRESS)
    assert head.package.read(f"{UPLOAD}/helper.py") == b"LIMIT = 2" and head.jobs[-1][2]["working_dir"] == os.getcwd()


def test_private_data_that_are_ignored_stay_here_and_keep_their_path(head, capsys):
    Path(".rayignore").write_text("*.jsonl")
    submit("run.yaml", [*PRIVATE, "privacy.key=/on/the/cluster"], ADDRESS, working_dir=Path("."))
    assert head.package is None and sent_keys(head)["task"]["train"] == os.path.abspath("data")
    assert "stays here" in capsys.readouterr().err


@pytest.mark.parametrize("token", [None, "hf_of_the_head"])
def test_a_head_without_a_token_says_how_to_send_one(token, monkeypatch):
    def refuse(*_):
        raise ModelError("401", advice="Check the network and HF_TOKEN.")

    monkeypatch.setattr("launch.commands.train.train", refuse)
    monkeypatch.setattr("huggingface_hub.get_token", lambda: token)
    with pytest.raises(ModelError) as caught:
        on_head.train("a", "{}")
    assert ("--env HF_TOKEN" in str(caught.value)) == (token is None)


@pytest.mark.parametrize("path", ["./model", "./.cache/@m", "/data/.hidden/model"])
def test_an_uploaded_path_remembers_its_name(path):
    name = name_in_upload(Path("/project", path), Path("/project"))
    assert as_submitted(f"/run/{KEPT}/{name}") == path and "/." not in f"/{name}"


def test_a_run_is_not_put_into_an_upload_for_lack_of_another_place(tmp_path, monkeypatch):
    upload = tmp_path / "runtime_resources/working_dir_files/_ray_pkg_0"
    upload.mkdir(parents=True)
    monkeypatch.chdir(upload)
    assert in_job.lasting("/volume/runs") == "/volume/runs"
    with pytest.raises(ConfigError, match="output_dir"):
        in_job.lasting("runs")


def test_the_default_length_follows_the_model(head):
    assert load("run.yaml").task.max_length == 256
    assert load("run.yaml", ["task.max_length=300"]).task.max_length == 300
