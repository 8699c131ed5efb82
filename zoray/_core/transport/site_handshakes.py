"""Makes one handshake of those of all sites, whose data differ and whose models must not."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace

from zoray._core.ledger.header import Header, RecordedSite
from zoray._core.schema import RunConfig
from zoray._core.transport.comparison import Comparison
from zoray._core.transport.records import HandshakeReply
from zoray.errors import shorten


def comparison_for(config: RunConfig, header: Header | None = None) -> Comparison:
    """Return what compares the handshakes of a run. `header` is that of its ledger, if it is resumed."""
    if config.sites:
        return SiteComparison(config.sites, header.get("sites", {}) if header else {})
    return Comparison({"": header["identity"]["data"]} if header else {})


class SiteComparison(Comparison):
    """Also collects what the ledger's header records of each site.

    Args:
        recorded: What the ledger's header says of the sites. It is empty in a new run, which needs them all.
    """

    def __init__(self, sites: Iterable[str], recorded: Mapping[str, RecordedSite]) -> None:
        super().__init__({site: facts["data"] for site, facts in recorded.items()})
        self._sites = sorted(sites)
        self._recorded = dict(recorded)
        self._sites_by_key = defaultdict[str, set[str]](set)

    @property
    def missing(self) -> list[str]:
        """Return the sites that neither the ledger nor a handshake describes."""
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
        """Take in a handshake. Raise a `ZorayError` if its data are not its site's, or the rest is not the run's."""
        super().add(config, reply, who)
        site = config.site or ""
        facts = RecordedSite(rows=reply.rows, data=reply.identity.data, tokens_per_example=reply.tokens_per_example)
        if "privacy" in reply.header:
            facts["privacy"] = reply.header["privacy"]
            self._sites_by_key[facts["privacy"]["key"]].add(site)
        self._recorded.setdefault(site, facts)

    def of_run(self) -> HandshakeReply:
        """Return the handshake that stands for all sites. It does not depend on who came first."""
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
