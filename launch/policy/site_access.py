"""The policy of a run with sites: only a site's own machines open its data (docs/privacy.md)."""

from __future__ import annotations

import os
from copy import deepcopy
from pathlib import Path
from typing import Any

from launch.policy.base import DataPolicy
from launch.policy.uploads import local_matches
from zoray.errors import ConfigError
from zoray.schema import RunConfig
from zoray.schema.section import Paths, listed
from zoray.schema.sites import SITE_LABEL, SiteConfig, guest_sites
from zoray.system.files import local_paths

_MOUNT = "/site"
"""Where a site's pods mount its own volume."""


class SitePolicy(DataPolicy):
    """Keeps each site's data out of uploads, and away from the other sites' pods."""

    _read_only = True
    """Whether pods only read their site's volume."""

    @property
    def _sites(self) -> dict[str, SiteConfig]:
        """Return the sites in the run's own cluster. Guests see to their data themselves."""
        sites = self.config.sites or {}
        return {name: sites[name] for name in sorted(sites.keys() - guest_sites(sites))}

    def data_sets(self) -> list[tuple[Paths, bool]]:
        return []

    def data_section(self) -> str:
        return f"sites.{self.config.site}" if self.config.site else "task"

    def replica_groups(self) -> int:
        return max(1, len(self._sites))

    def check_training(self) -> None:
        if self.config.site is not None:
            what = "A run trains at all of its sites, and site is for commands that read the data of one."
            raise ConfigError(what, where="site", advice="Leave it out.")

    def check_tuning(self) -> None:
        what = "`zoray tune` compares trials batch by batch, and sites report only totals."
        raise ConfigError(what, where="sites", advice="Tune on the data of one site, as task.train and task.eval.")

    def check_doctor(self, on_cluster: bool) -> None:
        if self.config.site is None or on_cluster:
            what = "The report may quote data, so with sites `zoray doctor` checks only the machine that it runs on."
            advice = (
                "Run it at a site with site=NAME, and without an address. Without a file, it checks a whole cluster."
            )
            raise ConfigError(what, where="sites", advice=advice)
        super().check_doctor(on_cluster)

    def for_working_dir(self, moved: RunConfig, folder: Path) -> tuple[RunConfig, list[Path]]:
        return moved, self.hidden_data(folder)

    def kept_off_volume(self, folders: tuple[Path, ...]) -> set[Path]:
        return {path for folder in folders for path in self.hidden_data(folder)}

    def check_pods(self, plain: bool) -> None:
        if plain:
            what = "A plain run has one Deployment of workers, and each site needs a group of its own."
            raise ConfigError(what, where="--plain", advice="leave it out, for a RayJob")
        for name, site in self._sites.items():
            for path in self._on_volume(site):
                if not Path(os.path.normpath(path)).is_relative_to(_MOUNT):
                    what = f"{path} is not on the site's own volume, which its pods have at {_MOUNT}."
                    advice = f"write {_MOUNT}/{Path(path).name}, or an address on an object store"
                    raise ConfigError(what, where=f"sites.{name}", advice=advice)

    def worker_groups(self, workers: dict[str, Any]) -> list[dict[str, Any]]:
        """Return a group for each site: on the site's nodes, with a volume and a Secret that no other pod has."""
        return [self._group(workers, name, site) for name, site in self._sites.items()]

    def cluster_notes(self) -> list[str]:
        notes = []
        for name, site in self._sites.items():
            storage = "its data on the volume claim" if self._on_volume(site) else "any keys of its store in the Secret"
            notes.append(f"site {name} needs nodes with the label {SITE_LABEL}={name}, and {storage} {_own_name(name)}")
        return notes

    def describe_step(self, step: str) -> str:
        return f"{step}, at each of {len(self.config.sites or ())} sites"

    def hidden_data(self, folder: Path) -> list[Path]:
        paths = [path for site in self._sites.values() for path in (*listed(site.train), *listed(site.eval))]
        return local_matches(paths, folder)

    def _on_volume(self, site: SiteConfig) -> list[str]:
        """Return the paths that a site's pods open on its own volume."""
        return local_paths([*listed(site.train), *listed(site.eval)])

    def _group(self, workers: dict[str, Any], name: str, site: SiteConfig) -> dict[str, Any]:
        # KubeRay gives a group's `labels` to Ray's nodes, and the autoscaler reads them, but not those of `ray start`.
        group: dict[str, Any] = deepcopy(workers) | {"groupName": name, "labels": {SITE_LABEL: name}}
        pod = group["template"]["spec"]
        pod.setdefault("nodeSelector", {})[SITE_LABEL] = name
        container = pod["containers"][0]
        container["envFrom"].append({"secretRef": {"name": _own_name(name), "optional": True}})
        if self._on_volume(site):
            claim = {"claimName": _own_name(name), "readOnly": self._read_only}
            pod["volumes"].append({"name": "site", "persistentVolumeClaim": claim})
            container["volumeMounts"].append({"name": "site", "mountPath": _MOUNT, "readOnly": self._read_only})
        return group


def _own_name(site: str) -> str:
    """Return the name of a site's volume claim and Secret."""
    return f"zoray-site-{site}"
