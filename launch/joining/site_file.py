"""A site's own file, which names its data, its key and its limits. A run can change none of them (docs/privacy.md)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError

from zoray.errors import ConfigError, RunError, shorten
from zoray.privacy.key import check_key_place, read_key
from zoray.run_file.yaml12 import read_document
from zoray.schema import RunConfig
from zoray.schema.names import meant
from zoray.schema.section import Paths, Section, listed
from zoray.schema.sites import NAME_ADVICE, is_site_name
from zoray.system.files import absolute


class Site(Section):
    """The keys of the file.

    Attributes:
        epsilon, delta: The most that a run may ask for.
        unit: Column that the run's `privacy.unit` must be.
        public_eval: Whether exact scores of the held-out data may leave a private site.
        pass_seconds: The site's own `privacy.pass_seconds`.
    """

    name: str
    train: Paths = Field(min_length=1)
    eval: Paths | None = Field(None, min_length=1)
    key: str | None = Field(None, min_length=1)
    epsilon: float | None = Field(None, gt=0)
    delta: float = Field(1e-5, gt=0, lt=1)
    unit: str | None = None
    public_eval: bool = False
    pass_seconds: float | None = Field(None, gt=0, le=1500)


def read_site(path: str) -> Site:
    """Return the keys of a site's file, with absolute paths, or raise a `ConfigError`."""
    document = read_document(Path(path))
    try:
        site = Site.model_validate(document.data)
    except ValidationError as error:
        fault = min(error.errors(), key=lambda fault: fault["type"] != "extra_forbidden")
        name = str(fault["loc"][0])
        close = meant(name, Site.model_fields) if name not in Site.model_fields else None
        advice = f"Did you mean {close}?" if close else f"A site's file has the keys {', '.join(Site.model_fields)}."
        raise ConfigError(f"{name}: {fault['msg']}.", where=document.where((name,)), advice=advice) from None
    if not is_site_name(site.name):
        what = f"{site.name!r} cannot be the name of a site."
        raise ConfigError(what, where=document.where(("name",)), advice=NAME_ADVICE)
    of_privacy = site.model_fields_set & {"key", "epsilon", "delta", "unit", "public_eval", "pass_seconds"}
    if of_privacy and None in (site.key, site.epsilon):
        what = f"The site has {shorten(sorted(of_privacy))}, and privacy needs both key and epsilon."
        advice = f"Give both. `zoray keygen FOLDER --site {site.name} --epsilon 3` makes a key."
        raise ConfigError(what, where=document.where((min(of_privacy),)), advice=advice)
    folder = str(Path(path).resolve().parent)
    paths: dict[str, Any] = {"key": site.key and absolute(site.key, folder)}
    for name in ("train", "eval"):
        paths[name] = [absolute(path, folder) for path in listed(getattr(site, name))] or None
    return site.model_copy(update=paths)


def at_site(config: RunConfig, site: Site, runs: str) -> RunConfig:
    """Return the configuration with the site's data and key in place of any that the run names.

    Args:
        runs: Address that the run is in.

    Raises:
        ZorayError: The run asks for more than the site allows.
    """
    if site.name not in (config.sites or ()):
        advice = f"its sites are {shorten(list(config.sites))}" if config.sites else "join it without --site"
        raise RunError(f"The run has no site {site.name}.", where="--site", advice=advice)
    keys = config.model_dump(mode="json")
    evaluates = keys["sites"][site.name]["eval"] is not None
    if evaluates and site.eval is None:
        what = f"The run asks site {site.name} for held-out scores, and its file names no such data."
        raise RunError(what, where="--site", advice="name them in eval, or leave this site's eval out of the run file")
    keys["sites"][site.name] |= {"train": site.train, "eval": site.eval if evaluates else None}
    if config.privacy or site.key:
        _check_privacy(config, site, evaluates, runs)
        keys["privacy"]["key"] = site.key
        if site.pass_seconds:
            keys["privacy"]["pass_seconds"] = site.pass_seconds
    return RunConfig.model_validate(keys)


def _check_privacy(config: RunConfig, site: Site, evaluates: bool, runs: str) -> None:
    privacy = config.privacy
    if site.key is None or site.epsilon is None:
        advice = f"add key and epsilon. `zoray keygen FOLDER --site {site.name} --epsilon 3` makes a key"
        raise RunError("The run is private, and the site's file has no key.", where="--site", advice=advice)
    advice = "the run must change, or the site's file"
    if privacy is None:
        raise RunError(f"The run has no privacy, and this site allows epsilon {site.epsilon:g}.", advice=advice)
    for name, asked, limit in (("epsilon", privacy.epsilon, site.epsilon), ("delta", privacy.delta, site.delta)):
        if asked > limit:
            what = f"The run asks for {name} {asked:g}, and this site allows {limit:g}."
            raise RunError(what, where=f"privacy.{name}", advice=advice)
    if site.unit not in (None, privacy.unit):
        what = f"The run protects {privacy.unit or 'single rows'}, and this site all rows of one {site.unit}."
        raise RunError(what, where="privacy.unit", advice=advice)
    if evaluates and not site.public_eval:
        what = "The run asks for exact scores of the held-out data, which epsilon does not cover."
        raise RunError(what, where="--site", advice="if these data are public, add public_eval: true")
    check_key_place(site.key, {"output_dir": runs})
    read_key(site.key, site.name)
