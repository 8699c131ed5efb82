"""The token of a Ray cluster, from where Ray's own client takes it."""

from __future__ import annotations

import os
from pathlib import Path


def find_token() -> str:
    """Return the token, or an empty text. A cluster without authentication refuses any request that has one."""
    if os.environ.get("RAY_AUTH_MODE", "").lower() == "disabled":
        return ""
    if token := os.environ.get("RAY_AUTH_TOKEN"):
        return token
    path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH", "~/.ray/auth_token")).expanduser()
    return path.read_text().strip() if path.is_file() else ""
