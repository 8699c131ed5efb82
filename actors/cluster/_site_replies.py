"""Makes one handshake of those of all sites, whose data differ and whose models must not."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace

from actors.replica import HandshakeReply
from actors.worker._inputs import check_held_out_data, check_training_data
from zoray._core.ledger.header import RecordedSite
from zoray._core.schema import RunConfig
from zoray.errors import shorten


class SiteReplies:
    """The first reply from each site.

    Args:
        recorded: is what the ledger's header says of the sites. It is empty in a new run, which needs them all.
    """

    def __init__(self, sites: Iterable[str] = (), recorded: Mapping[str, RecordedSite] | None = None) -> None:
        self._sites = sorted(sites)
        self._recorded = dict(recorded or {})
        self._replies: dict[str, HandshakeReply] = {}

    @property
    def missing(self) -> list[str]:
        """Return the sites without which the run cannot begin."""
        return [site for site in self._sites if site not in self._recorded]

    @property
    def warnings(self) -> list[str]:
        """Return a warning for each key that several sites have, in one place or as copies."""
        by_key = defaultdict(list)
        for site, reply in sorted(self._replies.items()):
            if "privacy" in reply.header:
                by_key[reply.header["privacy"]["key"]].append(site)
        return [
            f"sites {shorten(sites)} have the same key, so they must trust each other, and epsilon holds only for a "
            "row that is at one of them. For a new run, make a key for each: zoray keygen FOLDER --site NAME"
            for sites in by_key.values()
            if len(sites) > 1
        ]

    def data_digest(self, site: str) -> str:
        """Return the digest of a site's training data, or an empty one if it is not known yet."""
        return self._recorded[site]["data"] if site in self._recorded else ""

    def add(self, config: RunConfig, reply: HandshakeReply, who: str) -> None:
        """Take in the reply of a replica with this configuration.

        Raises:
            ZorayError: its data are not its site's, or anything else is not the run's.
        """
        site = config.site
        assert site is not None
        check_training_data(config, reply.identity.data, self.data_digest(site))
        earliest = next(iter(self._replies.values()), reply).identity
        earliest.check(replace(reply.identity, data=earliest.data), who)
        check_held_out_data(config, reply.eval_digest, self._replies.setdefault(site, reply).eval_digest)
        facts = RecordedSite(rows=reply.rows, data=reply.identity.data, tokens_per_example=reply.tokens_per_example)
        if "privacy" in reply.header:
            facts["privacy"] = reply.header["privacy"]
        self._recorded.setdefault(site, facts)

    def of_run(self) -> HandshakeReply:
        """Return the reply that stands for all sites, once none is missing. It does not depend on who came first."""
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
