"""A secret key, and the place that keeps it with all that it has released, apart from every run.

[SITE/]key.json     the key, the address at which it was made, and its owner's limits
sites.json          the sites of the first run, if the key was not made for one
SITE/rows.bin       hashes of the site's rows, if the place serves several sites
SITE/files.bin      those of its whole files
SITE/units.bin      those of its units, if the sites have one key
[SITE/]terms.json   what the budget pays for, and for which data. It is fixed at the first use
[SITE/]data.json    those data, if the terms are from release 0.3.0
[SITE/]charges/N    the name of the Nth sum. It is created only if absent, before the sum is computed
[SITE/]sums/NAME    the sum as it was sent
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from zoray._core.files import is_uri
from zoray._core.privacy.accounting import refusal
from zoray._core.privacy.randomness import Secret
from zoray._core.store.base import RunStore
from zoray._core.store.bucket import BucketStore
from zoray._core.store.folder import FolderStore
from zoray.errors import shorten

NEW_KEY = "`zoray keygen` makes a key for a new run, whose epsilon adds to this one's for rows that both read."

_KEY = "key.json"


@dataclass(frozen=True)
class Key:
    """A key, as it was made.

    Attributes:
        site: The only site that may use it, or None if its first run decides that.
        epsilon, delta: The most that a run may ask for, or None without a limit.
    """

    store: RunStore
    secret: Secret
    site: str | None
    epsilon: float | None
    delta: float | None


def make_key(address: str, sites: Sequence[str] = (), epsilon: float | None = None, delta: float | None = None) -> str:
    """Make a key, or one for each site, in a new folder or in a bucket. Return the absolute address."""
    store = _store(address)

    def create(site: str | None) -> bool:
        limits = {"site": site, "epsilon": epsilon, "delta": delta}
        content = {"key": secrets.token_hex(32), "address": store.address, **limits}
        return store.create(of_site(site, _KEY), json.dumps(content).encode())

    with explained(store):
        if not store.names():
            if isinstance(store, BucketStore):
                store.objects.check_conditions()
            else:
                os.makedirs(store.address, exist_ok=True)
                os.chmod(store.address, 0o700)
            if all(map(create, sites)) if sites else create(None):
                return store.address
    what = "The place is not empty, and a key is never replaced."
    raise refusal(what, where=store.address, advice="Name a new folder.")


def read_key(address: str | None, site: str | None = None) -> Key:
    """Return the key of a site, or of a run without sites.

    Raises:
        ConfigError: It is missing, damaged, a copy, or another site's.
    """
    advice = "For a new run: zoray keygen FOLDER, and privacy.key=FOLDER. All replicas must see that folder."
    if address is None:
        raise refusal("A private run needs a secret key, and none is named.", advice=advice)
    store = _store(address)
    with explained(store):
        content = store.read(of_site(site, _KEY))
        if content is None:
            content = store.read(_KEY)
        if content is None:
            if owners := sites_with_keys(store):
                what = f"The keys in {store.address} were made for {named(owners)}, and not for {named([site])}."
                raise refusal(what, advice=f"Use those names in `sites`. {NEW_KEY}")
            advice += " A run that has begun needs its own key; `verify` and `export` need none."
            raise refusal(f"There is no key in {store.address}.", advice=advice)
        stored = json.loads(content)
        secret = bytes.fromhex(stored["key"])
        if len(secret) != 32:
            raise ValueError
        if stored["address"] != store.address:
            what = f"The key in {store.address} was made for {stored['address']}, and a copy would count by itself."
            raise refusal(what, advice="Set privacy.key to that place, or mount the original there.")
        if stored.get("site") not in (None, site):
            what = f"The key in {store.address} was made for {named([stored['site']])}, and not for {named([site])}."
            raise refusal(what, advice=f"Use that name in `sites`. {NEW_KEY}")
    return Key(store, Secret(secret), stored.get("site"), stored.get("epsilon"), stored.get("delta"))


def check_key_place(address: str | None, published: Mapping[str, str | None]) -> None:
    """Refuse a key in a place that all machines read and that users hand on.

    Args:
        published: Such places, by their keys in the configuration.
    """
    for name, place in published.items():
        if address and place and _as_prefix(address).startswith(_as_prefix(place)):
            what = f"The key is below {name}, {place}, and whoever gets the runs from there could remove their noise."
            raise refusal(what, advice=f"Set {name} to another place. A key cannot be moved.")


def sites_with_keys(store: RunStore) -> list[str]:
    """Return the sites that have a key of their own in a place."""
    return [name for name in store.names() if store.read(of_site(name, _KEY)) is not None]


def of_site(site: str | None, name: str) -> str:
    """Return the path of a site's file in a key's place."""
    return f"{site}/{name}" if site else name


def named(sites: Sequence[str | None]) -> str:
    """Return sites as a text for a message. None stands for a run without sites."""
    return shorten([f"site {site}" if site else "a run without sites" for site in sites])


@contextmanager
def explained(store: RunStore) -> Iterator[None]:
    """Turn the errors of a key's place into a `ConfigError`."""
    try:
        yield
    except OSError as error:
        what = f"The key's folder {store.address} cannot be used: {error.strerror}."
        raise refusal(what, advice="Replicas must be able to read and write it.") from None
    except (ValueError, KeyError, TypeError):  # their texts could show the key
        raise refusal(f"A file in {store.address} is damaged.", advice=NEW_KEY) from None


def _store(address: str) -> RunStore:
    return BucketStore(address) if is_uri(address) else FolderStore(Path(address).expanduser().resolve())


def _as_prefix(place: str) -> str:
    absolute = place if is_uri(place) else os.path.realpath(os.path.expanduser(place))
    return absolute.rstrip("/") + "/"
