"""The key `sites`: its checks, and the configuration as one site sees it.

The functions take every run, and do nothing for one without sites.
"""

from __future__ import annotations

import re
from typing import Any, Self

from pydantic import field_validator, model_validator

from zoray.errors import shorten
from zoray.schema.section import Section, check_paths, invalid, key

SITE_LABEL = "zoray.io/site"
"""The label of a Ray node whose value names its site."""

AT_SITES = "(at the sites)"
"""Placeholder in `task.train` of the whole run, and in `task.eval` if any site has held-out data.

It also stands for the files of a site that is a guest.
"""

MAX_SITES = 256

_NAME = re.compile(r"[a-z]([a-z0-9-]{0,18}[a-z0-9])?")
"""Form of a site's name, which becomes a part of the names of Kubernetes objects."""

NAME_ADVICE = "Use up to 20 lowercase letters, digits and hyphens, and begin with a letter."


class SiteConfig(Section):
    """The data of one site, which only its own machines open (docs/privacy.md)."""

    train: str | list[str] = key(
        AT_SITES,
        "Training data, as `task.train`, of a site in the run's Ray cluster. Default: the site joins as a guest, and "
        "names its data itself.",
        fixed="content",
    )
    eval: str | list[str] | None = key(
        None, "Held-out data, on the site's machines. For a guest, `true` asks it to evaluate its own."
    )
    weight: float | None = key(
        None, "The site's relative weight in a step. Default: its number of examples.", fixed=True, gt=0, le=1e18
    )

    @property
    def is_guest(self) -> bool:
        """Return whether the site names its data itself, in the file of `zoray join --site`."""
        return self.train == AT_SITES

    @model_validator(mode="before")
    @classmethod
    def _may_be_empty(cls, value: Any) -> Any:
        return {} if value is None else value

    @model_validator(mode="after")
    def _names_all_files_or_none(self) -> Self:
        if self.eval is not None and self.is_guest != (self.eval == AT_SITES):
            what = "A site names the paths of both train and eval, or as a guest of neither."
            raise invalid("sites", what, "For a guest write `{eval: true}`, and the paths into its own file.")
        return self

    @field_validator("train", "eval", mode="before")
    @classmethod
    def _are_paths(cls, value: Any, info: Any) -> Any:
        if isinstance(value, bool) and info.field_name == "eval":
            return AT_SITES if value else None
        if value is not None:
            check_paths(value, "sites", f"A site's {info.field_name}")
        return value


def is_site_name(name: str) -> bool:
    """Return whether a site may have this name."""
    return _NAME.fullmatch(name) is not None


def checked_sites(sites: dict[str, SiteConfig]) -> dict[str, SiteConfig]:
    """Return the sites in the order of their names, which is that of their passes."""
    for name in sites:
        if not is_site_name(name):
            raise invalid("sites", f"{name!r} cannot be the name of a site.", NAME_ADVICE)
    without = [name for name, site in sites.items() if site.weight is None]
    if 0 < len(without) < len(sites):
        what = f"Some sites have a weight, and these have none: {shorten(without)}."
        raise invalid("sites", what, "Give each site a weight, or none to weigh them by their rows.")
    return dict(sorted(sites.items()))


def guest_sites(sites: dict[str, SiteConfig] | None) -> frozenset[str]:
    """Return the names of the sites that join as guests."""
    return frozenset(name for name, site in (sites or {}).items() if site.is_guest)


def data_section(site: str | None) -> str:
    """Return the section of the run file that names a site's data. A run without sites has them in `task`."""
    return f"sites.{site}" if site else "task"


def with_site_files(given: dict[str, Any]) -> dict[str, Any]:
    """Return a run's unchecked keys with `task.train` and `task.eval`: the files of `site`, or else `AT_SITES`."""
    sites = given.get("sites")
    task = given.get("task")
    if sites is None:
        for name in ("site", "site_timeout"):
            if given.get(name) is not None:
                raise invalid(name, f"{name} is given, and the run has no sites.", "Leave it out, or add sites.")
        return given
    if not isinstance(task, dict):
        return given
    files = _files(sites if isinstance(sites, dict) else {}, given.get("site"))
    for name in ("train", "eval", "prompts"):
        if task.get(name) not in (None, AT_SITES, files.get(name)):
            what = f"task.{name} is given, and with sites each of them names its own files."
            raise invalid(f"task.{name}", what, "Move it to sites.NAME.train or sites.NAME.eval.")
    return given | {"task": task | files}


def _files(sites: dict[str, Any], site: Any) -> dict[str, Any]:
    keys = {name: dict(value) if isinstance(value, dict | SiteConfig) else {} for name, value in sites.items()}
    if site is None:
        has_held_out = any(of_site.get("eval") for of_site in keys.values())
        return {"train": AT_SITES, "eval": AT_SITES if has_held_out else None}
    if not isinstance(site, str) or site not in keys:
        raise invalid("site", f"The run has no site {site!r}.", f"Name one of {shorten(list(map(str, keys)))}.")
    held_out = keys[site].get("eval") or None
    return {"train": keys[site].get("train") or AT_SITES, "eval": AT_SITES if held_out is True else held_out}
