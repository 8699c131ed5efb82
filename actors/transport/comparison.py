"""Checks that all replicas of a run have the same model and the run's data. Errors name the file and the machine."""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from glob import iglob

from actors.transport.records import HandshakeReply
from zoray.errors import DataError, LedgerError, ModelError, ZorayError, shorten
from zoray.ledger.header import Header, RecordedSite
from zoray.schema import RunConfig
from zoray.schema.section import named
from zoray.schema.sites import data_section
from zoray.system.file_clients import as_pattern


class Comparison:
    """Compares a replica's data with those of its site, and all else with the first replica's.

    Args:
        header: Header of the ledger. Without one the run is new, and needs a handshake of each site.

    Attributes:
        digests: Digest of each site's training data, once it is known. A run without sites has one, whose name is "".
    """

    def __init__(self, sites: Iterable[str] = (), header: Header | None = None) -> None:
        self._sites = sorted(sites)
        self._recorded = dict(header.get("sites", {})) if header else {}
        self.digests = {site: facts["data"] for site, facts in self._recorded.items()}
        if header and not self._sites:
            self.digests[""] = header["identity"]["data"]
        noise = {site: facts.get("privacy") for site, facts in self._recorded.items()}
        self._noise = noise or {"": header.get("privacy") if header else None}
        self._replies: dict[str, HandshakeReply] = {}  # the first of each site
        self._sites_by_key = defaultdict[str, set[str]](set)

    @property
    def missing(self) -> list[str]:
        """Return the sites without whose handshakes the run cannot begin."""
        return [site for site in self._sites if site not in self._recorded]

    @property
    def warnings(self) -> list[str]:
        """Return a warning for each privacy key that several sites have, in one place or as copies."""
        return [
            f"sites {shorten(sites)} have the same key, so they must trust each other, and epsilon holds only for a "
            "row that is at one of them. For a new run, make a key for each: zoray keygen FOLDER --site NAME"
            for sites in sorted(map(sorted, self._sites_by_key.values()))
            if len(sites) > 1
        ]

    def add(self, config: RunConfig, reply: HandshakeReply, who: str) -> None:
        """Take in the handshake of a replica with this configuration, or raise a `ZorayError` if it differs."""
        site = config.site or ""
        if (noise := self._noise.get(site)) and noise["key"] != reply.header.get("privacy", {}).get("key"):
            what = "privacy.key is not the key that the run began with. Only that one knows what the run has spent."
            advice = "resume with the run's own key; another key needs a new run"
            raise LedgerError(what, where=f"{who}, privacy.key", advice=advice).free_of_data()
        check_training_data(config, reply.identity.data, self.digests.get(site, ""))
        earliest = next(iter(self._replies.values()), reply).identity
        earliest.check(replace(reply.identity, data=earliest.data), who)
        first = self._replies.setdefault(site, reply)
        if reply.eval_digest != first.eval_digest:  # each replica runs a part of an evaluation
            what = f"The held-out data {named(config.task.eval or [])} have changed since the other replicas read them."
            advice = "restore them, or stop and resume the run to use the new ones"
            raise DataError(what, where="task.eval", advice=advice)
        self.digests[site] = reply.identity.data
        facts = RecordedSite(rows=reply.rows, data=reply.identity.data, tokens_per_example=reply.tokens_per_example)
        if "privacy" in reply.header:
            facts["privacy"] = reply.header["privacy"]
            self._sites_by_key[facts["privacy"]["key"]].add(site)
        self._recorded.setdefault(site, facts)

    def of_run(self) -> HandshakeReply:
        """Return the handshake that stands for the run, once nothing is `missing`. The order of sites has no effect."""
        if not self._sites:
            return self._replies[""]
        first, *others = (reply for _, reply in sorted(self._replies.items()))
        header = first.header.copy()
        for reply in others:
            header = reply.header | header  # only some sites may have chats
        header.pop("privacy", None)  # each site has its own
        sites = {site: self._recorded[site] for site in self._sites}
        digest = hashlib.sha256(" ".join(facts["data"] for facts in sites.values()).encode()).hexdigest()
        return replace(
            first,
            identity=replace(first.identity, data=digest),
            header={**header, "identity": {**header["identity"], "data": digest}, "sites": sites},
            tokens_per_example=sum(facts["tokens_per_example"] for facts in sites.values()),  # each has a whole batch
            eval_digest="",
            rows=sum(facts["rows"] for facts in sites.values()),
        )


def check_training_data(config: RunConfig, digest: str, expected: str) -> None:
    """Raise `LedgerError` unless the tokenized training data are the run's. In a new run, `expected` is empty."""
    if expected and digest != expected:
        what = f"The training data {named(config.task.train)} have changed since the run began, or the tokenizer has."
        if config.privacy:
            what += " Or privacy.key is not the key that the run began with."
        key = f"{data_section(config.site)}.train"
        advice = f"restore them, or resume with {key}=THE_OLD_DATA; other data need a new run"
        raise LedgerError(what, where=key, advice=advice).free_of_data()


def is_here(path: str) -> bool:
    """Return whether this machine has a file, a folder or a pattern's files. A link must lead to something."""
    return os.path.exists(path) or any(map(os.path.exists, iglob(as_pattern(path), recursive=True)))


def missing_files_error(config: RunConfig, paths: list[str], coordinator: str) -> ZorayError:
    """Return the error for paths that the machine `coordinator` has, and a replica's lacks."""
    kind = ModelError if {config.model, config.from_adapter, config.teacher} & set(paths) else DataError
    role = "Ray's head" if config.coordinator_node == "head" else "the coordinator's machine"
    return kind(
        f"A replica's machine does not have {shorten(paths)}, although {role} ({coordinator}) does.",
        advice="every machine reads the model and the data itself: put them on a shared volume or an object store",
    )
