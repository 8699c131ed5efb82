"""Sites on a Ray cluster: a machine belongs to the site in its label. A run without sites has one, whose name is ""."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from zoray._core.protocol.membership import Membership, NodeView
from zoray._core.schema import RunConfig
from zoray._core.schema.sites import SITE_LABEL, guest_sites
from zoray.errors import ResourceError, shorten


def sites_of(node: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the site of an entry of `ray.nodes()`, or nothing."""
    site = node.get("Labels", {}).get(SITE_LABEL)
    return (site,) if site else ()


def label_selector(site: str = "") -> dict[str, str]:
    """Return the labels that a machine of this site must have."""
    return {SITE_LABEL: site} if site else {}


def standing_in(machines: tuple[NodeView, ...], config: RunConfig, warn: Callable[[str], None]) -> tuple[NodeView, ...]:
    """Return the machine of a run without a cluster, as one that serves all sites."""
    if not config.sites:
        return machines
    if config.sites.keys() - guest_sites(config.sites):
        warn("without a cluster, this machine stands in for all sites, and opens all their files")
    return tuple(replace(view, sites=tuple(config.sites)) for view in machines)


def no_labeled_machine(config: RunConfig, needs: str) -> ResourceError | None:
    """Return the error that no machine of any site has room, or None if the run has no sites."""
    if not config.sites:
        return None
    what = f"No machine with {needs} free has a site's name in its label {SITE_LABEL}."
    return ResourceError(what, where="sites", advice=f"ray start --labels={SITE_LABEL}={min(config.sites)} ...")


def where_missing(members: Membership) -> str:
    """Return the end of a line about missing replicas, which names their sites."""
    return f", at {SITE_LABEL}={shorten(list(members.unfilled()))}" if members.sites else ""
