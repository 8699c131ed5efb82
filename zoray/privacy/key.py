"""Makes and reads secret keys. A key's place is apart from every run, and also keeps all that the key has released."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from zoray.ledger.store import open_store
from zoray.ledger.store.base import RunStore
from zoray.privacy.accounting import NEW_KEY, refusal
from zoray.privacy.randomness import Secret
from zoray.privacy.site_budgets import KEY, SiteFiles
from zoray.system.files import resolved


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

    def check_limits(self, epsilon: float, delta: float) -> None:
        """Refuse a run that asks for more than the key was made for."""
        for name, value, limit in (("epsilon", epsilon, self.epsilon), ("delta", delta, self.delta)):
            if limit is not None and value > limit:
                what = f"The key was made for at most {name} {limit:g}, and the run asks for {value:g}."
                raise refusal(what, where=f"privacy.{name}", advice=f"Set it to {limit:g} or less.")


def make_key(address: str, sites: Sequence[str] = (), epsilon: float | None = None, delta: float | None = None) -> str:
    """Make a key, or one for each site, in a new folder or in a bucket. Return the absolute address."""
    store = open_store(resolved(address))
    owners: Sequence[str | None] = sites or [None]

    def create(site: str | None) -> bool:
        limits = {"site": site, "epsilon": epsilon, "delta": delta}
        content = {"key": secrets.token_hex(32), "address": store.address, **limits}
        return SiteFiles(store, site).create(KEY, json.dumps(content).encode())

    with explained(store):
        if not store.names():
            store.make_secret()
            if all(map(create, owners)):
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
    store = open_store(resolved(address))
    with explained(store):
        files = SiteFiles(store, site)
        content = files.read_key()
        if content is None:
            advice += " A run that has begun needs its own key; `verify` and `export` need none."
            raise refusal(f"There is no key in {store.address}.", advice=advice)
        stored = json.loads(content)
        secret = bytes.fromhex(stored["key"])
        if len(secret) != 32:
            raise ValueError
        if stored["address"] != store.address:
            what = f"The key in {store.address} was made for {stored['address']}, and a copy would count by itself."
            raise refusal(what, advice="Set privacy.key to that place, or mount the original there.")
        files.check_owner(stored.get("site"))
    return Key(store, Secret(secret), stored.get("site"), stored.get("epsilon"), stored.get("delta"))


def check_key_place(address: str | None, published: Mapping[str, str | None]) -> None:
    """Refuse a key in a place that all machines read and that users hand on.

    Args:
        published: Such places, by their keys in the configuration.
    """
    for name, place in published.items():
        if what := exposure(address, name, place):
            raise refusal(what, advice=f"Set {name} to another place. A key cannot be moved.")


def exposure(address: str | None, name: str, place: str | None) -> str | None:
    """Return a sentence on the danger if the key is below the place that the configuration's key `name` names."""
    if address and place and f"{resolved(address)}/".startswith(resolved(place).rstrip("/") + "/"):
        return f"The key is below {name}, {place}, and whoever gets the runs from there could remove their noise."
    return None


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
