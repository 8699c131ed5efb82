"""Turns a run's config.yaml into what a guest does. Loading that file can import code, so it passes the gate first."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path

from actors.guests.replicas import GuestTerms
from actors.metrics.trackers import chosen, installed
from actors.transport.mail import NAME
from actors.transport.records import printable
from launch.joining.code import Code, find_code, require_trust
from launch.joining.gate import Gate, is_plain
from launch.joining.site_file import Site, at_site
from zoray.errors import ConfigError, RunError, shorten
from zoray.ledger.store.base import CONFIG
from zoray.run.folder import RunFolder
from zoray.run.upgrade import todays_config
from zoray.run_file.load import from_document, validate_keys
from zoray.run_file.yaml12 import Document, Keys, parse
from zoray.schema import RunConfig
from zoray.schema.fixed import changed
from zoray.schema.sites import guest_sites
from zoray.system.files import absolute, is_uri
from zoray.system.release import __version__

_WITH_CODE = (("task", "functions_dir"), ("model",), ("teacher",), ("from_adapter",))
"""Keys that say where code is. Their overrides are applied before it is pinned."""


@dataclass(frozen=True)
class Offer:
    """The arguments of `zoray join`."""

    overrides: Sequence[str] = ()
    name: str = ""
    site: Site | None = None
    trust: bool = False
    pin: str | None = None
    may_lead: bool = True


@dataclass(frozen=True)
class Accepted:
    """What a guest has accepted of a run.

    Attributes:
        for_lead: Configuration of its coordinator, should it take over. It has nothing of a site's file.
        stored: The config.yaml that this is made from.
        fits_machines: Whether the replicas and their GPUs are still to be chosen.
    """

    terms: GuestTerms
    for_lead: RunConfig
    code: Code = field(default_factory=lambda: Code([], {}))
    stored: bytes = b""
    fits_machines: bool = False


def guest_name(given: str | None, site: Site | None = None) -> str:
    """Return a guest's name: its site's, the given one, or else this machine's."""
    if site is not None and given not in (None, site.name):
        what = f"A site joins under its own name, {site.name}, which is how the run knows it."
        raise ConfigError(what, where="--name", advice="leave it out")
    host = re.sub("[^a-z0-9]+", "-", socket.gethostname().partition(".")[0].lower())[:40].strip("-")
    name = site.name if site else (host or "guest") if given is None else given
    if not re.fullmatch(NAME, name):
        advice = "use up to 40 lowercase letters, digits and hyphens"
        raise ConfigError(f"{name!r} cannot be the name of a guest.", where="--name", advice=advice)
    return name


def accept(folder: RunFolder, offer: Offer) -> Accepted:
    """Return what a guest does for a run. It uses no other model, data or code until it ends.

    Raises:
        ZorayError: The run names code that is not trusted, or asks for what the guest does not allow.
    """
    _require_same_version(folder)
    document, stored = _read(folder)
    overrides, own = _apply_code_overrides(document, offer.overrides)
    Gate(folder, offer.site is not None, own).admit(document)
    code = find_code(document.data)
    require_trust(code, folder.address, offer.trust, offer.pin)
    code.place_in(document.data)
    of_run = from_document(deepcopy(document), Path.cwd(), [], complete=True)
    config = from_document(document, Path.cwd(), overrides, complete=True)
    for key, old, new in changed(of_run, config):
        what = f"{key} is {old!r} in the run, and would be {new!r} here; that would change what it computes."
        raise ConfigError(what, where=f"the command line, {key}", advice="join without it")
    site = offer.site
    if site is None and config.sites:
        advice = f"if this machine has the data of {shorten(list(config.sites))}, add --site FILE (docs/privacy.md)"
        raise RunError("The run trains at sites, and needs no other guest.", where=folder.address, advice=advice)
    snapshots = folder.snapshots_of(config)
    if site is not None or (folder.store.is_remote and not is_uri(snapshots)):  # it would be a path on this machine
        snapshots = folder.store.locate("snapshots")
        config = config.model_copy(update={"snapshot_dir": None})
    trackers = [name for name in chosen(config) if installed(name) and site is None]
    for_lead = config.model_copy(update={"report_to": trackers})
    if site is not None:
        config = at_site(config, site, folder.output_dir)
    terms = GuestTerms(config, (site.name if site else "",), snapshots, offer.may_lead, code.files)
    return Accepted(terms, for_lead, code, stored, fits_machines=True)


def for_takeover(folder: RunFolder, accepted: Accepted, offer: Offer) -> RunConfig:
    """Return the accepted configuration with the run's present numbers: a resumed run may have become longer.

    Nothing that can name a path, an address or code is taken from the store again.

    Raises:
        ZorayError: The run now computes something else.
    """
    document, _ = _read(folder)
    given = {_key_of(text)[0] for text in offer.overrides}
    names = [name for name in RunConfig.model_fields if is_plain(name) and name not in given]
    pinned = accepted.for_lead
    keys = pinned.model_dump(mode="json")
    keys |= {name: document.data[name] for name in names if name in document.data}
    config = validate_keys(Document(document.source, keys))
    for key, old, new in changed(pinned.with_dtype(config.dtype), config):
        what = f"{key} was {old!r} when this guest joined, and is {new!r} now."
        raise RunError(what, where=document.source, advice="join again")
    return config


def of_own_run(folder: RunFolder, config: RunConfig) -> Accepted:
    """Return what a lead does as a guest of its own run."""
    owners = [site for site in config.sites or ("",) if site not in guest_sites(config.sites)]
    terms = GuestTerms(config, tuple(owners), folder.snapshots_of(config), writes_snapshots=True, has_labels=True)
    return Accepted(terms, config)


def on_machines(accepted: Accepted, offer: Offer, gpus: int) -> GuestTerms:
    """Return the terms with a replica for each of these GPUs, or one on CPUs, unless the overrides say otherwise."""
    config = accepted.terms.config
    if not accepted.fits_machines:
        return accepted.terms
    given = {text.partition("=")[0].strip() for text in offer.overrides}
    keys = config.model_dump(mode="json")
    if "gpus_per_replica" not in given:
        keys["gpus_per_replica"] = float(min(gpus, 1 if config.memory.shards > 1 else max(1, config.gpus_per_replica)))
    if "replicas" not in given:
        need = keys["gpus_per_replica"] * config.memory.shards
        keys["replicas"] = max(1, int(gpus / need)) if need else 1
    return replace(accepted.terms, config=validate_keys(Document("the guest's configuration", keys)))


def _require_same_version(folder: RunFolder) -> None:
    """Refuse a run whose lead has another version."""
    state = folder.read_state()
    version = state.get("version", __version__)
    # Any version may continue a run, so that of an earlier lead does not count.
    if version != __version__ and (owner := folder.store.owner()) and owner.get("job") == state.get("job"):
        what = f"The run's lead has Zoray {printable(str(version))}, and this machine has {__version__}."
        raise RunError(what, where=folder.address, advice="install the same version on every machine")


def _read(folder: RunFolder) -> tuple[Document, bytes]:
    """Return a run's config.yaml, unchecked, and its bytes."""
    with folder.store.local_file(CONFIG) as path:
        stored = path.read_bytes()
        document = todays_config(path, folder.store)
    document.source = folder.store.locate(CONFIG)
    return document, stored


def _key_of(override: str) -> Keys:
    return tuple(override.partition("=")[0].strip().split("."))


def _apply_code_overrides(document: Document, overrides: Sequence[str]) -> tuple[list[str], list[Keys]]:
    """Apply the overrides that say where code is. Return the others, and the keys whose values are the user's."""
    remaining = []
    own: list[Keys] = []
    for text in overrides:
        key = _key_of(text)
        value = text.partition("=")[2]
        section = document.data.get("task") if len(key) > 1 else document.data
        if key in _WITH_CODE and value and isinstance(section, dict):
            path = str(parse(value, f"the command line, {text}"))
            section[key[-1]] = absolute(path) if Path(path).expanduser().exists() else path
            own.append(key)
            continue
        remaining.append(text)
        if all(early[: len(key)] != key for early in _WITH_CODE):  # those are opened before this one is applied
            own.append(key)
    return remaining, own
