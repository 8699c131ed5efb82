"""The requests to a replica's process, in the order of its life, with their replies and their bytes.

    record:  "R" | u32 length of the JSON, little endian | JSON [name, value] | blobs

`name` is that of a request's class, "reply", or "error". In the JSON, {"$bytes": N} stands for the next N bytes of the
blobs, and {"$items": [[key, value], ...]} for a mapping whose keys JSON would change. Reading checks every type, and
unpickles nothing. Work has a shorter form, which never begins with "R": see `actors.protocol.wire`.
"""

from __future__ import annotations

import io
import json
import re
import struct
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import cache
from types import get_original_bases
from typing import Annotated, Any, ClassVar, NamedTuple, cast, dataclass_transform, get_args

from pydantic import BaseModel, GetPydanticSchema, NonNegativeInt, TypeAdapter, ValidationError

from zoray.errors import RunError, ZorayError, reason
from zoray.ledger.evaluation import CompletionReport
from zoray.ledger.header import Header
from zoray.run.identity import Identity
from zoray.schema import RunConfig
from zoray.schema.memory import MemoryKindName
from zoray.schema.plan import Extent

NO_RESULTS = b""
"""The reply of a pipeline's shard to work whose results rank 0 has."""

GATHERED = "gathered"
"""Key in `ProcessReport.memory` of the weights that a shard has received from the others since its last report."""

_MARK = b"R"
_LENGTH = struct.Struct("<I")
_UNPRINTABLE = re.compile("[\\x00-\\x08\\x0b-\\x1f\\x7f-\\x9f\\ud800-\\udfff]")
_LONGEST_TEXT = 2000
_LONGEST_UNTRUSTED = 4 << 20
"""Bytes of the JSON in a record of a stranger. Parsed, it may take thirty times as many."""

_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)

_ExactHeader = Annotated[Header, GetPydanticSchema(lambda _, schema_of: schema_of(dict[str, Any]))]
"""A header whose values are left as they are: the ledger hashes it, and a user's estimator may add keys."""


@dataclass(frozen=True, slots=True)
class HandshakeReply:
    """What a replica tells the coordinator of itself when it has loaded the model.

    Attributes:
        identity: What must equal that of the other replicas and of the ledger.
        header: Header of the ledger, if this is a new run.
        weights, trainable: Number of the model's weights, and of those that are trained.
        tokens_per_example: Mean length of the training examples.
        host, pids: Machine and ids of the replica's processes.
        eval_digest: Digest of what evaluations measure.
        rows: Number of training examples.
        base_checksum: Fast hash of the bytes whose digest is `identity.base`, or empty.
        is_quantized: Whether the loaded model has layers of bitsandbytes, whose products round by the device.
        swept: Kinds of items of which a request to a process may have several.
        self_check: The replica's platform, and the JSON of its `Findings`. None unless it has run the whole check.
        platform: Digest of all that the bits of its passes depend on, or empty if they are not repeatable.
        runs_jointly: Whether all of its processes run each item, as those of a pipeline do.
        also_trained: Number of the evaluated examples that are trained on too, or None if it has not compared them.
        eval_tokens: Number of tokens in an evaluation, or 0 if the run has no interim evaluations.
    """

    identity: Identity
    header: _ExactHeader
    weights: int
    trainable: int
    eval_batches: int
    tokens_per_example: float
    warnings: tuple[str, ...]
    host: str
    pids: tuple[int, ...]
    eval_digest: str = ""
    rows: int = 0
    base_checksum: str = ""
    is_quantized: bool = False
    swept: tuple[int, ...] = ()
    self_check: tuple[str, str] | None = None
    platform: str = ""
    runs_jointly: bool = False
    also_trained: int | None = None
    eval_tokens: int = 0


class JoinReply(NamedTuple):
    """The step of the snapshot that a replica has loaded, or 0, and its warnings."""

    step: int
    warnings: tuple[str, ...]


class Position(NamedTuple):
    """The step of a replica's weights, and the hash of the last commit before it."""

    step: int
    head: bytes


class Pulse(NamedTuple):
    """The request that a process serves, a count that grows while it advances, and its stacks while it does not."""

    request: str
    beats: int
    stacks: str = ""


class Transfers(NamedTuple):
    """What a process has received of a pipeline's activations, and how long its passes have waited for any transfer.

    Attributes:
        kind: The replica's `memory.kind`.
        waited_microseconds: The part of `pass_microseconds` in which it waited for weights or activations.
        can_be_cut: Whether the structure of the model allows a pipeline.
        link_microseconds: The part of a pipeline's waits in which the awaited bytes were on their way.
    """

    kind: MemoryKindName
    activation_bytes: NonNegativeInt = 0
    pass_microseconds: NonNegativeInt = 0
    waited_microseconds: NonNegativeInt = 0
    can_be_cut: bool = False
    link_microseconds: NonNegativeInt = 0


class ProcessReport(NamedTuple):
    """The bytes of a process's memory by kind, and its completions, warnings and transfers since the last report."""

    memory: dict[str, int]
    completions: CompletionReport | None
    warnings: tuple[str, ...]
    transfers: Transfers | None = None


@dataclass_transform(frozen_default=True)
class Request[Result]:
    """A request whose reply is a `Result`. It is a frozen dataclass of the arguments of the replica's `method`."""

    method: ClassVar[str]

    def __init_subclass__(cls, method: str) -> None:
        super().__init_subclass__()
        cls.method = method
        dataclass(frozen=True)(cls)


class Claim(Request[int], method="claim"):
    """The first request to a process. It is repeated as a heartbeat, and by a coordinator that takes over."""

    tenant: str
    epoch: int


class ListGpus(Request[list[str]], method="gpus"):
    """Asks for the GPUs of a shard."""


class NameGpus(Request[list[str]], method="gpu_names"):
    """Asks for names of a process's GPUs that outlive it."""


class ListExamples(Request[list[int]], method="examples_of"):
    """Asks for the numbers of a pass's training examples."""

    step: int
    part: int
    extent: Extent | None


class ShareGpus(Request[None], method="share_gpus"):
    """Shows a shard the GPUs of the others on its machine."""

    gpus: list[str]


class ChooseDtype(Request[str], method="choose_dtype"):
    """Asks what `dtype: auto` means on the process's device."""

    config: RunConfig


class FindMissingFiles(Request[list[str]], method="missing_files"):
    """Asks which of these paths the machine lacks."""

    paths: list[str]


class KeepCode(Request[str], method="keep_code"):
    """Stores the files of a run's functions on the machine, and asks for their folder."""

    files: dict[str, bytes]


class OpenRendezvous(Request[str], method="open_rendezvous"):
    """Asks rank 0 for the address at which the shards find each other."""


class Load(Request[None], method="load"):
    """Loads the model and the data."""

    name: str
    config: RunConfig
    snapshots: str
    rank: int
    rendezvous: str | None
    data_digest: str
    run: str = ""
    stores_tokens: bool = True


class MakeTrainableFile(Request[bytes], method="make_trainable_file"):
    """Asks one replica for the run's core.safetensors."""


class Identify(Request[HandshakeReply], method="handshake"):
    """Runs the self-check, and asks for the replica's handshake."""

    trainable_file: bytes
    by_row: bool
    base_digests: Mapping[str, str] | None = None
    self_checks: Mapping[str, str] | None = None


class Join(Request[JoinReply], method="join"):
    """Ties the replica to a ledger, and loads a snapshot."""

    header: _ExactHeader
    genesis: bytes
    agreed: Mapping[int, tuple[str, bytes]]
    floor: str = ""


class GoBack(Request[bool], method="go_back"):
    """Returns to weights from before a rewind, and asks whether that has worked. The fields are those of `Join`."""

    agreed: Mapping[int, tuple[str, bytes]]
    floor: str = ""


class GetPosition(Request[Position], method="position"):
    """Asks where in the ledger the weights are."""


class CatchUp(Request[int], method="catch_up"):
    """Replays commits."""

    commits: bytes


class GetReport(Request[ProcessReport], method="report"):
    """Asks for what the replies to work leave out."""


class End(Request[None], method="end"):
    """The last request to a process that is kept for another run. Any other is killed, since it may hang."""


@dataclass(frozen=True)
class _Error:
    """An error of a replica.

    Attributes:
        classes: Names of a `ZorayError`'s class and of its bases. It is empty for an unexpected error.
        trace: Traceback of an unexpected error.
    """

    classes: list[str]
    what: str
    where: str | None = None
    advice: str | None = None
    trace: str = ""


class MalformedRecord(RunError):
    """Bytes that are not the record that was expected."""


class UnexpectedError(Exception):
    """Stands for a replica's error that is no `ZorayError`. It has that error's `repr`, and its traceback as a note."""

    def __repr__(self) -> str:
        return str(self)


Filter = Callable[[Any], Any]
"""A function that gets the parsed JSON of a stranger's record, and returns what may be used of it."""


def untrusted(most_entries: int) -> Filter:
    """Return a filter that shortens texts, lists and mappings, so that they can be logged, shown and exported."""

    def tamed(value: Any) -> Any:
        if isinstance(value, str):
            return printable(value)
        if isinstance(value, int) and abs(value) >= 2**63:
            raise ValueError("a number is too large")
        if isinstance(value, list):
            return list(map(tamed, value[:most_entries]))
        if isinstance(value, dict):  # a header is hashed as it is, and `check_guest` sees to it
            entries = list(value.items())[:most_entries]
            return {tamed(key): entry if key == "header" else tamed(entry) for key, entry in entries}
        return value

    return tamed


def printable(text: str) -> str:
    """Return the start of a stranger's text, without what would control a terminal or cannot be encoded."""
    return _UNPRINTABLE.sub("?", text[:_LONGEST_TEXT])


def is_record(data: bytes) -> bool:
    """Return whether these bytes are a record, and not work or its result."""
    return data[:1] == _MARK


def write_request(request: Request[Any]) -> bytes:
    """Return the bytes of a request."""
    return _write(type(request).__name__, request)


def write_reply(result: object) -> bytes:
    """Return the bytes of a reply."""
    return _write("reply", result)


def write_error(error: Exception) -> bytes:
    """Return the bytes that take the place of any reply, also to work, if the request has raised an error."""
    if isinstance(error, ZorayError):
        classes = [kind.__name__ for kind in type(error).__mro__]
        return _write("error", _Error(classes, error.what, error.where, error.advice))
    return _write("error", _Error([], repr(error), trace="".join(traceback.format_exception(error))))


def read_request(data: bytes, allowed: Iterable[type[Request[Any]]] = ()) -> Request[Any]:
    """Return the request in these bytes, or raise `MalformedRecord`. If `allowed` is given, any other is not parsed."""
    kinds = {kind.__name__: kind for kind in allowed or Request.__subclasses__()}
    return cast(Request[Any], _read(data, kinds, "request"))


def read_reply[Result](request: Request[Result], data: bytes, tame: Filter | None = None) -> Result:
    """Return the result of a request.

    Raises:
        ZorayError, UnexpectedError: The replica's own error.
        MalformedRecord: The bytes are no reply to this request.
    """
    (result_type,) = get_args(get_original_bases(type(request))[0])
    result = _read(data, {"reply": result_type, "error": _Error}, f"reply to {type(request).__name__}", tame)
    if isinstance(result, _Error):
        raise _rebuilt(result)
    return cast(Result, result)


def read_value[Result](data: bytes, kind: type[Result], tame: Filter | None = None) -> Result:
    """Return the value that `write_reply` was given, or raise `MalformedRecord`."""
    return cast(Result, _read(data, {"reply": kind}, kind.__name__.lower(), tame))


def read_error(data: bytes, tame: Filter | None = None) -> Exception:
    """Return the error in these bytes, or raise `MalformedRecord`."""
    return _rebuilt(cast(_Error, _read(data, {"error": _Error}, "reply", tame)))


def _write(name: str, value: object) -> bytes:
    blobs: list[bytes] = []
    # Unlike pydantic's JSON, this keeps NaN and unpaired surrogates. `float` is for the scalars of numpy and torch.
    text = json.dumps([name, _plain(value, blobs)], separators=(",", ":"), default=float).encode()
    return b"".join([_MARK, _LENGTH.pack(len(text)), text, *blobs])


def _plain(value: object, blobs: list[bytes]) -> object:
    """Return a value as JSON can hold it, and move its bytes to `blobs`."""
    if isinstance(value, bytes):
        blobs.append(value)
        return {"$bytes": len(value)}
    if isinstance(value, BaseModel):
        return _plain(value.model_dump(), blobs)
    if is_dataclass(value):
        return {field.name: _plain(getattr(value, field.name), blobs) for field in fields(value)}
    if isinstance(value, Mapping):
        if all(isinstance(key, str) and not key.startswith("$") for key in value):
            return {key: _plain(entry, blobs) for key, entry in value.items()}
        return {"$items": _plain(list(value.items()), blobs)}
    return [_plain(item, blobs) for item in value] if isinstance(value, list | tuple) else value


def _read(data: bytes, types: Mapping[str, Any], expected: str, tame: Filter | None = None) -> object:
    """Return the value of a record, which must have one of the names in `types`, and the type that goes with it."""
    stream = io.BytesIO(data)

    def take(size: int) -> bytes:
        taken = stream.read(size)
        if len(taken) != size:
            raise ValueError("they are cut short")
        return taken

    def restored(mapping: dict[str, Any]) -> object:
        return take(mapping["$bytes"]) if "$bytes" in mapping else dict(mapping.get("$items", mapping))

    try:
        if not is_record(take(1)):
            raise ValueError("they are no record")
        (length,) = _LENGTH.unpack(take(_LENGTH.size))
        if tame and length > _LONGEST_UNTRUSTED:
            raise ValueError("they are too many")
        name, value = json.loads(take(length), object_hook=restored)
        if name not in types or stream.read(1):
            raise ValueError("they are another record, or more than one")
        return _adapter(types[name]).validate_python(tame(value) if tame else value)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        what = f"{len(data)} bytes are not a valid {expected}: {printable(_fault(error))}."
        raise MalformedRecord(what, advice="run the same version of Zoray everywhere") from None


def _fault(error: Exception) -> str:
    if not isinstance(error, ValidationError):
        return reason(error)
    first = error.errors()[0]
    return f"{first['msg'].rstrip('.')} ({'.'.join(map(str, first['loc'])) or 'the whole'})"


def _rebuilt(error: _Error) -> Exception:
    """Return the error with its class, or with the nearest base that this process has imported."""
    known = {kind.__name__: kind for kind in _family(ZorayError)}
    for name in error.classes:
        if name in known:
            return known[name](error.what, where=error.where, advice=error.advice)
    unexpected = UnexpectedError(error.what)
    unexpected.add_note(error.trace)
    return unexpected


def _family(kind: type[ZorayError]) -> Iterator[type[ZorayError]]:
    for subclass in kind.__subclasses__():
        yield from _family(subclass)
    yield kind
