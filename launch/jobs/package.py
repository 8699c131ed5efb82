"""Uploads the inputs of a run that the cluster's head lacks, as a package that Ray unpacks on every machine."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any
from zipfile import ZIP_DEFLATED, ZipFile

from actors.cluster.ray_private import packed_paths
from launch.inputs import Input, inputs_of, with_inputs_at
from launch.jobs.job_client import INPUTS_PACKAGE, JobServer
from launch.jobs.progress import transfer_progress
from launch.policy import policy_of
from launch.policy.uploads import is_private_file, local_matches
from launch.terminal.console import size
from zoray.errors import ConfigError, ResourceError, shorten
from zoray.run_file.no_secrets import refuse_secrets_in_code
from zoray.run_file.uploads import UPLOAD, name_in_upload
from zoray.run_file.yaml12 import parse
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.system.files import exists
from zoray.system.release import __version__

_LARGEST_REQUEST = 100 << 20
"""What Ray's dashboard takes."""

LARGEST_PACKAGE = 500 << 20
"""What Ray's head stores. A job that resumes the run hands it the files without compression."""

_CHUNK = 1 << 20

_USE_A_BUCKET = "add output_dir=s3://BUCKET/runs, and inputs of any size go there; or name a model of the hub"

_MOST_COMPARED = 200
"""Files of an input whose names fit into a job's command. One with more is uploaded unasked."""


def describe_paths(paths: Sequence[str]) -> dict[str, Any]:
    """Return this machine's version of Zoray, and the paths that it has, with the sizes and digests of files."""
    sizes = {path: Path(path).stat().st_size if Path(path).is_file() else None for path in paths if exists(path)}
    digests = {}
    for path, length in sizes.items():
        if length is not None and length <= LARGEST_PACKAGE:  # larger data would hold up every submission
            with suppress(OSError), open(path, "rb") as file:
                digests[path] = hashlib.file_digest(file, "sha256").hexdigest()
    return {"version": __version__, "sizes": sizes, "digests": digests}


def left_out_of(folder: Path, config: RunConfig, runtime_env: dict[str, Any]) -> set[str]:
    """Return the paths of a run that would not arrive whole with Ray's upload of a working directory."""
    packed = packed_paths(folder, runtime_env.get("excludes") or ())
    inputs = inputs_of(config)
    within = (source for source in inputs if source.path.is_relative_to(folder))
    left_out = {source.written for source in within if not packed.issuperset(source.files)}
    if hidden := set(config.files).difference(source.written for source in inputs):
        arriving = {place for path in packed if path.is_file() for place in (path.resolve(), *path.parents)}
        left_out.update(path for path in hidden if not arriving.issuperset(local_matches([path], folder)))
    return left_out


def upload_inputs(
    server: JobServer, config: RunConfig, runtime_env: dict[str, Any], root: Path
) -> tuple[RunConfig, list[str]]:
    """Upload what the head lacks. Return the configuration with those paths below `/UPLOAD`, and the package's URI.

    An input counts as lacking unless the head has each of its files with the same content. A folder that is too
    large for an upload only has to be there.

    Args:
        config: The run. Its relative paths are the cluster's, or those of the job's working directory.
        root: Folder at which the names in the upload begin.

    Raises:
        ResourceError: The head cannot take a run from this version of Zoray.
        ConfigError: The inputs are too large, or cannot be read.
    """
    local = [source for source in inputs_of(config) if Path(source.written).is_absolute()]
    at_head = _ask_head(server, [path for source in local for path in _paths_of(source)], runtime_env)
    here = describe_paths(list(at_head))
    same = {path for path, digest in here["digests"].items() if digest == at_head[path]}
    unhashed = {path for path, size in here["sizes"].items() if size == at_head[path] and path not in here["digests"]}
    same |= unhashed & {str(source.path) for source in local if _is_large(source)}
    missing = [source for source in local if not same.issuperset(_paths_of(source))]
    _report_what_stays(config, local, [str(source.path) for source in local if source not in missing])
    if not missing:
        return config, []
    # A later job takes a relative name from its working directory, which may have only a part of such a folder.
    start = None if "working_dir" in runtime_env and os.path.isdir(runtime_env["working_dir"]) else root
    places = {source.written: str(Path("/", UPLOAD, name_in_upload(source.path, start))) for source in missing}
    files = {name_in_upload(file, start): file for source in missing for file in source.files}
    named = [path for source in missing for path in (source.files if source.is_code else [source.path])]
    names = ", ".join(dict.fromkeys(str(path.relative_to(root) if root in path.parents else path) for path in named))
    uri = upload_files(server, files, names, set(policy_of(config).hidden_data(root)))
    return with_inputs_at(config, lambda source: places.get(source.written, source.written)), [uri]


def upload_held_out(server: JobServer, words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Upload the rows of a command's `task.eval=` that this machine has. Return its words for a job, and the URIs."""
    changed = list(words)
    packages = []
    for number, word in enumerate(words):
        key, _, value = word.partition("=")
        if key == "task.eval":
            paths = listed(parse(value, key)) if value.startswith(("[", '"', "'")) else [value]
            places = [upload_rows(server, str(path), held_out=True) for path in paths]
            if uris := [uri for _, own in places for uri in own]:
                changed[number] = f"{key}={json.dumps([place for place, _ in places])}"
                packages += uris
    return changed, packages


def upload_rows(server: JobServer, path: str, held_out: bool = False) -> tuple[str, list[str]]:
    """Upload a data set if this machine has it. Return its path for a job, and the URI of its package if it has one."""
    from zoray.data.source import find_files

    local = Path(path).expanduser().absolute()
    if not exists(local):
        return path, []
    found = find_files(str(local), held_out=held_out)
    files = {name_in_upload(Path(file.path), Path.cwd()): Path(file.path) for file in found}
    advice = "put the rows into a bucket, or name a path that only the head has"
    uri = upload_files(server, files, path, set(), advice)
    return str(Path("/", UPLOAD, name_in_upload(local, Path.cwd()))), [uri]


def _paths_of(source: Input) -> list[str]:
    """Return the paths that show whether the head has an input too."""
    is_listed = source.is_code or not (_is_large(source) or len(source.files) > _MOST_COMPARED)
    return list(map(str, source.files if is_listed else [source.path]))


def _is_large(source: Input) -> bool:
    return sum(file.stat().st_size for file in source.files) >= _LARGEST_REQUEST


def _ask_head(server: JobServer, paths: Sequence[str], runtime_env: dict[str, Any]) -> dict[str, str | int | None]:
    """Return the paths that the head has, each with its digest, or else with its size if it is a file."""
    output, _ = server.run_command("job", "look", *paths, runtime_env=runtime_env)
    reply = json.loads(next((line for line in output.splitlines() if line.startswith('{"version"')), "{}"))
    if not reply:
        server.check_version(runtime_env)
        raise ResourceError(f"The head cannot run a job: {output}", where=server.address)
    if reply["version"] != __version__:
        versions = f"the cluster has Zoray {reply['version']}, and this machine has {__version__}"
        print(f"warning: {versions}. If it refuses a key, install the same version on both", file=sys.stderr)
    return {**reply["sizes"], **reply.get("digests", {})}


def _report_what_stays(config: RunConfig, local: Sequence[Input], staying: list[str]) -> None:
    if staying:
        print(f"note: not uploaded, because the head has the same files: {', '.join(staying)}", file=sys.stderr)
    for path in config.files:
        if Path(path).is_absolute() and exists(path) and all(source.written != path for source in local):
            print(f"note: {path} is private, and stays here. The cluster must have it at this path", file=sys.stderr)


def upload_files(
    server: JobServer, files: Mapping[str, Path], names: str, hidden: set[Path], if_large: str = _USE_A_BUCKET
) -> str:
    """Upload files under their names, unless the head has that package. Return its URI."""
    if secret := [str(file) for file in files.values() if is_private_file(file, hidden)]:
        what = f"{shorten(secret)} would be uploaded, and lies among hidden data or in the folder of a privacy key."
        raise ConfigError(what, advice="move it to another folder, or put it on the cluster")
    refuse_secrets_in_code(file for file in files.values() if file.suffix == ".py")
    with tempfile.TemporaryFile() as archive:
        try:
            total = sum(file.stat().st_size for file in files.values())
            if total <= LARGEST_PACKAGE:
                _compress(files, archive)
        except OSError as error:
            raise ConfigError(f"The inputs cannot be packed: {error.strerror}.", where=error.filename) from error
        packed = archive.tell()
        if total > LARGEST_PACKAGE or packed >= _LARGEST_REQUEST:
            raise ConfigError(
                f"The head lacks {names}. With {size(total)}, that is too large to upload: Ray takes "
                f"{size(LARGEST_PACKAGE)}, and {size(_LARGEST_REQUEST)} after compression.",
                advice=if_large,
            )
        archive.seek(0)
        uri = f"{INPUTS_PACKAGE}{hashlib.file_digest(archive, 'sha256').hexdigest()[:32]}.zip"
        print(f"uploading {names} ({size(total)})", file=sys.stderr)
        if not server.has_package(uri):
            server.put_package(uri, _Chunks(archive, packed), packed)
    return uri


def _compress(files: Mapping[str, Path], archive: IO[bytes]) -> None:
    with ZipFile(archive, "w", ZIP_DEFLATED, compresslevel=1) as package:
        for name, path in sorted(files.items()):
            with path.open("rb") as file, package.open(f"{UPLOAD}/{name}", "w") as member:
                shutil.copyfileobj(file, member)


@dataclass
class _Chunks:
    """An archive's content. Each attempt to upload it reads it from the start, and shows its progress."""

    archive: IO[bytes]
    length: int

    def __iter__(self) -> Iterator[bytes]:
        self.archive.seek(0)
        with transfer_progress("uploading", self.length) as advance:
            while chunk := self.archive.read(_CHUNK):
                yield chunk
                advance(len(chunk))
