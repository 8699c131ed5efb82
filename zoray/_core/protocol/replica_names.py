"""A replica's name tells its site: `r3@north`. So every message and every handover does too."""

from __future__ import annotations


def replica_name(number: int, site: str) -> str:
    """Return the name of a run's replica. In a run without sites, `site` is empty."""
    return f"r{number}@{site}" if site else f"r{number}"


def site_of(replica: str) -> str:
    """Return a replica's site, which is empty in a run without sites."""
    return replica.partition("@")[2]
