"""Uploads the inputs of a run that the cluster's head lacks, as a package that Ray unpacks on every machine."""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any
from zipfile import ZIP_DEFLATED, ZipFile

from launch._internal.inputs import Input, inputs_of, with_inputs_at
from launch._internal.jobs.job_client import INPUTS_PACKAGE, JobServer
from launch._internal.jobs.progress import transfer_progress
from launch._internal.policy import policy_of
from launch._internal.policy.uploads import is_private_file
from launch._internal.terminal.console import size
from zoray._core import __version__
from zoray._core.config.uploads import UPLOAD, name_in_upload
from zoray._core.schema import RunConfig
from zoray._core.system.files import exists
from zoray.errors import ConfigError, ResourceError, shorten

_LARGEST_REQUEST = 100 << 20
"""What Ray's dashboard takes."""

_LARGEST_PACKAGE = 500 << 20
"""What Ray's head stores. A job that resumes the run hands it the files without compression."""

_CHUNK = 1 << 20


def describe_paths(paths: Sequence[str]) -> dict[str, Any]:
    """Return this machine's version of Zoray, and the paths that it has, each with its size if it is a file."""
    sizes = {path: Path(path).stat().st_size if Path(path).is_file() else None for path in paths if exists(path)}
    return {"version": __version__, "sizes": sizes}


def upload_inputs(
    server: JobServer, config: RunConfig, runtime_env: dict[str, Any], root: Path
) -> tuple[RunConfig, list[str]]:
    """Upload what the head lacks. Return the configuration with those paths below `/UPLOAD`, and the package's URI.

    Args:
        config: The run. Its relative paths are the cluster's, or those of the job's working directory.
        root: Folder at which the names in the upload begin.

    Raises:
        ResourceError: The head has another version of Zoray.
        ConfigError: The inputs are too large, or cannot be read.
    """
    local = [source for source in inputs_of(config) if Path(source.written).is_absolute()]
    at_head = _ask_head(server, [str(source.evidence) for source in local], runtime_env)
    missing = [source for source in local if str(source.evidence) not in at_head]
    _report_what_stays(config, local, at_head)
    if not missing:
        return config, []
    places = {source.written: str(Path("/", UPLOAD, name_in_upload(source.path, root))) for source in missing}
    files = {name_in_upload(file, root): file for source in missing for file in source.files}
    hidden = set(policy_of(config).hidden_data(root))
    if secret := [str(file) for file in files.values() if is_private_file(file, hidden)]:
        what = f"{shorten(secret)} would be uploaded, and lies among hidden data or in the folder of a privacy key."
        raise ConfigError(what, advice="move it to another folder, or put it on the cluster")
    named = [path for source in missing for path in (source.files if source.is_code else [source.path])]
    names = ", ".join(dict.fromkeys(str(path.relative_to(root) if root in path.parents else path) for path in named))
    uri = _upload(server, files, names)
    return with_inputs_at(config, lambda source: places.get(source.written, source.written)), [uri]


def _ask_head(server: JobServer, paths: Sequence[str], runtime_env: dict[str, Any]) -> dict[str, int | None]:
    output, _ = server.run_command("job", "look", *paths, runtime_env=runtime_env)
    reply = json.loads(next((line for line in output.splitlines() if line.startswith('{"version"')), "{}"))
    if reply.get("version") != __version__:
        server.check_version(runtime_env)
        raise ResourceError(f"The head cannot run a job: {output}", where=server.address)
    return dict(reply["sizes"])


def _report_what_stays(config: RunConfig, local: Sequence[Input], at_head: Mapping[str, int | None]) -> None:
    if at_head:
        print(f"note: not uploaded, because the head has these paths: {', '.join(at_head)}", file=sys.stderr)
    for path, length in describe_paths(list(at_head))["sizes"].items():
        if length != at_head[path]:
            print(f"warning: the run reads the head's {path}, which differs from this machine's", file=sys.stderr)
    for path in config.files:
        if Path(path).is_absolute() and exists(path) and all(source.written != path for source in local):
            print(f"note: {path} is private, and stays here. The cluster must have it at this path", file=sys.stderr)


def _upload(server: JobServer, files: Mapping[str, Path], names: str) -> str:
    """Upload files under their names, unless the head has that package. Return its URI."""
    with tempfile.TemporaryFile() as archive:
        try:
            total = sum(file.stat().st_size for file in files.values())
            if total <= _LARGEST_PACKAGE:
                _compress(files, archive)
        except OSError as error:
            raise ConfigError(f"The inputs cannot be packed: {error.strerror}.", where=error.filename) from error
        packed = archive.tell()
        if total > _LARGEST_PACKAGE or packed >= _LARGEST_REQUEST:
            raise ConfigError(
                f"The head lacks {names}. With {size(total)}, that is too large to upload: Ray takes "
                f"{size(_LARGEST_PACKAGE)}, and {size(_LARGEST_REQUEST)} after compression.",
                advice="add output_dir=s3://BUCKET/runs, and inputs of any size go there; or name a model of the hub",
            )
        archive.seek(0)
        uri = f"{INPUTS_PACKAGE}{hashlib.file_digest(archive, 'sha256').hexdigest()[:32]}.zip"
        print(f"uploading {names} ({size(total)})", file=sys.stderr)
        if not server.has_package(uri):
            server.put_package(uri, _chunks(archive, packed), packed)
    return uri


def _compress(files: Mapping[str, Path], archive: IO[bytes]) -> None:
    with ZipFile(archive, "w", ZIP_DEFLATED, compresslevel=1) as package:
        for name, path in sorted(files.items()):
            with path.open("rb") as file, package.open(f"{UPLOAD}/{name}", "w") as member:
                shutil.copyfileobj(file, member)


def _chunks(archive: IO[bytes], length: int) -> Iterator[bytes]:
    archive.seek(0)
    with transfer_progress("uploading", length) as advance:
        while chunk := archive.read(_CHUNK):
            yield chunk
            advance(len(chunk))
