"""What the handshake compares in a simulated run. All runs have one header, so their ledgers begin alike."""

from __future__ import annotations

import hashlib
from functools import cache

from actors.transport.records import HandshakeReply
from zoray.run.identity import Identity, _config_digest, code_digest
from zoray.schema import RunConfig
from zoray.system.release import FORMAT, __version__

SITES = "xy"
"""The sites of a run that has any."""

_SITE_DATA = "rows"
_DATA = hashlib.sha256(" ".join(_SITE_DATA for _ in SITES).encode()).hexdigest()

HEADER = {
    "format": FORMAT,
    "mathematics": {"dtype": "float32"},
    "identity": {"base": "base", "layout": "layout", "data": _DATA, "proof": {}, "objective": "loss"},
    "sites": {site: {"rows": 1, "data": _SITE_DATA, "tokens_per_example": 1.0} for site in SITES},
}


@cache
def run_config(replicas: int, shards: int, sites: tuple[str, ...], kind: str = "zero3", gpus: int = 0) -> RunConfig:
    """Return the keys that the fleet reads. The arithmetic is that of a `Problem`."""
    keys = {"model": "m", "dtype": "float32", "method": "mezo", "learning_rate": 0.1, "directions": 256}
    keys |= {"max_steps": 1000, "replicas": replicas, "threads_per_replica": 1, "gpus_per_replica": gpus}
    if shards > 1:
        keys |= {"memory": {"kind": kind, "shards": shards}} | ({"trainable": "lora"} if kind == "pipeline" else {})
    if sites:
        keys |= {"task": {"kind": "causal_lm"}, "sites": {site: {"train": "t"} for site in sites}}
    return RunConfig.model_validate({"task": {"kind": "causal_lm", "train": "t"}, **keys})


def handshake_reply(config: RunConfig, host: str, swept: tuple[int, ...]) -> HandshakeReply:
    facts = HEADER["identity"] | {"data": _SITE_DATA if config.site else _DATA}
    identity = Identity(__version__, code_digest(), _config_digest(config), **facts)
    return HandshakeReply(identity, HEADER, 1, 1, 0, 1.0, (), host, (1,), rows=1, swept=swept)
