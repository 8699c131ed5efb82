"""What commands may do with a run's data, and what they tell the user about it.

Commands ask `policy_of(config)`, and never whether a run is private or has sites. `base.py` has the questions, with
the answers for an ordinary run. `private.py` and `site_access.py` have those that differ.

Read `base` first. This folder may import `actors` and `zoray`, and none of its neighbors.
"""

from __future__ import annotations

from launch.policy.base import DataPolicy
from launch.policy.private import PrivatePolicy, PrivateSitePolicy
from launch.policy.site_access import SitePolicy
from zoray.schema import RunConfig


def policy_of(config: RunConfig) -> DataPolicy:
    """Return the policy for a run's data."""
    if config.sites:
        return PrivateSitePolicy(config) if config.privacy else SitePolicy(config)
    return PrivatePolicy(config) if config.privacy else DataPolicy(config)
