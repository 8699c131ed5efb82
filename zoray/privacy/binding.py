"""Binds a site's key to what a run does with the site's rows before any noise is added.

The run's author chooses the prompt, the tokenizer and the model, and sees whether they fail on the rows and how long
they take. No budget pays for that answer. So the key takes one choice, which is recorded before it meets a row.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping

from zoray.errors import shorten
from zoray.privacy.accounting import NEW_KEY, refusal
from zoray.privacy.key import Key, explained
from zoray.privacy.site_budgets import BOUND, SiteFiles


def digests_of(values: Mapping[str, object]) -> dict[str, str]:
    """Return the SHA-256 (hex) of each JSON value. The order within a value counts, as that of label words does."""
    return {name: hashlib.sha256(json.dumps(values[name]).encode()).hexdigest() for name in sorted(values)}


def bind(key: Key, site: str, name: str, values: Mapping[str, object]) -> None:
    """Record some values under a name, unless the key has others there.

    Args:
        values: What the run has chosen, by the words that an error uses. None of them may depend on the rows.

    Raises:
        ConfigError: The key is bound to other values.
    """
    files = SiteFiles(key.store, site)
    path = f"{BOUND}/{name}.json"
    wanted = digests_of(values)
    with explained(key.store):
        if files.read(path) is None:
            files.create(path, json.dumps(wanted).encode())
        bound = dict(json.loads(files.read(path) or b""))  # another run may have been faster
    if differing := sorted(word for word in bound.keys() | wanted.keys() if bound.get(word) != wanted.get(word)):
        what = (
            f"The key of site {site} is bound to its first run, and this run differs in {shorten(differing)}. Whether "
            "it fails on the rows would tell of them, and epsilon does not cover that."
        )
        advice = (
            f"Keep the values of the first run. To allow others, the site deletes {files.path(BOUND)} in its key's "
            f"folder, and nothing else. {NEW_KEY}"
        )
        raise refusal(what, advice=advice)
