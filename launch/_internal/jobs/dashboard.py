"""HTTP requests to Ray's dashboard, over a link that may drop them or cut their replies short."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from http.client import BadStatusLine, HTTPException, InvalidURL, UnknownProtocol
from ipaddress import ip_address
from pathlib import Path
from typing import IO, Any, TypeVar
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, proxy_bypass, urlopen

from zoray._masking import has_login, mask_secrets
from zoray.errors import ConfigError, ResourceError

_T = TypeVar("_T")

RETRY_SECONDS = 120.0
"""Seconds for which a request is repeated, from its first failure on."""

PROXY_FAULTS = (408, 429, 502, 503, 504)
"""HTTP statuses with which a proxy says that a later attempt may work."""

_FIRST_RETRY_SECONDS = 3.0
"""The limit while the dashboard has never replied: the address may be wrong."""

_QUIET_SECONDS = 5.0
_LONGEST_PAUSE = 3.0
_OF_OTHER_SERVERS = (BadStatusLine, UnknownProtocol, json.JSONDecodeError, UnicodeDecodeError)
_HEADERS_ADVICE = """Behind a proxy with a login, set RAY_JOB_HEADERS='{"Cookie": "..."}'"""


class Refused(ResourceError):
    """The dashboard has replied with an error, so repeating the request would not help.

    Attributes:
        status: The HTTP status.
        reply: The body of the reply.
    """

    status = 0
    reply = ""


class Dashboard:
    """The connection to one dashboard. A request may arrive twice, so each must be idempotent.

    Attributes:
        headers: Ray's token, and the headers in $RAY_JOB_HEADERS.
        retry_seconds: How long an outage may last.
    """

    def __init__(self, address: str) -> None:
        if has_login(address) or "?" in address:
            what = "The dashboard's address has a login or a query, which logs and the run's page would show."
            advice = """leave it out. For a login, set RAY_JOB_HEADERS='{"Authorization": "Basic BASE64"}'"""
            raise ConfigError(what, where="--address, ZORAY_ADDRESS or RAY_ADDRESS", advice=advice)
        self.address = (address if "://" in address else f"http://{address}").rstrip("/")
        _bypass_proxy(urlsplit(self.address).hostname or "")
        self.headers = _headers()
        self.retry_seconds = RETRY_SECONDS
        self.has_replied = False

    def json(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request with a JSON body or none, and return its JSON reply. It raises what `retrying` does."""
        data = None if body is None else json.dumps(body).encode()

        def attempt() -> Any:
            with self.open(path, method, data, timeout=60 if body or self.has_replied else 10) as response:
                return json.load(response)

        return self.retrying(attempt)

    def open(
        self, path: str, method: str = "GET", data: Any = None, timeout: float = 60, size: int | None = None
    ) -> IO[bytes]:
        """Send a request once. It raises what `urlopen` does. `size` is the length of data that come in chunks."""
        headers = self.headers | ({} if size is None else {"Content-Length": str(size)})
        response: IO[bytes] = urlopen(Request(self.address + path, data, headers, method=method), timeout=timeout)
        return response

    def retrying(self, attempt: Callable[[], _T]) -> _T:
        """Call a function that sends a request and reads its reply, until it succeeds.

        Raises:
            Refused: The dashboard has replied with an error.
            ResourceError: It cannot be reached.
        """
        first_failure = None
        has_told = False
        while True:
            try:
                result = attempt()
            except (OSError, ValueError, HTTPException) as error:
                first_failure = first_failure or time.monotonic()
                waited = time.monotonic() - first_failure
                limit = self.retry_seconds if self.has_replied else min(self.retry_seconds, _FIRST_RETRY_SECONDS)
                if waited >= limit or not self._is_transient(error):
                    raise self._failure(error) from None
                if waited >= _QUIET_SECONDS and not has_told:
                    has_told = True
                    print(f"note: {self.address} does not reply; trying for up to {limit:g} s", file=sys.stderr)
                time.sleep(min(0.02 + waited, _LONGEST_PAUSE))
            else:
                self.has_replied = True
                return result

    def _is_transient(self, error: Exception) -> bool:
        if isinstance(error, HTTPError):
            return error.code in PROXY_FAULTS
        is_closed_port = isinstance(getattr(error, "reason", None), ConnectionRefusedError)
        return self.has_replied or not (is_closed_port or type(error) in (*_OF_OTHER_SERVERS, InvalidURL))

    def _failure(self, error: Exception) -> ResourceError:
        status = error.code if isinstance(error, HTTPError) else 0
        reason = mask_secrets(str(error if status else getattr(error, "reason", error)))
        if status in (401, 403):
            what = f"The cluster refuses {'this token or login' if self.headers else 'requests without a token'}."
            advice = f"set RAY_AUTH_TOKEN to what `ray get-auth-token` prints on the head. {_HEADERS_ADVICE}"
        elif type(error) in _OF_OTHER_SERVERS:
            what = "Ray's job server does not answer: a login page or another server replies, and not Ray's dashboard."
            advice = f"give the address of Ray's dashboard, as http://HEAD:8265. {_HEADERS_ADVICE}"
        elif self.has_replied or status >= 500:
            what = f"Ray's head has failed, was replaced, or cannot be reached any more: {reason}."
            advice = (
                f"nothing that was committed is lost. When the head is back, `zoray list --address {self.address}` "
                "shows whether the run goes on, or needs `zoray resume`"
            )
        else:
            what = f"Ray's job server does not answer: {reason}."
            advice = "give the address of Ray's dashboard, as http://HEAD:8265, or start an ended port-forward again"
        if not isinstance(error, HTTPError) or status in PROXY_FAULTS:
            return ResourceError(what, where=self.address, advice=advice)
        refused = Refused(what, where=self.address, advice=advice)
        refused.status = status
        with suppress(OSError, HTTPException), error:
            refused.reply = error.read().decode(errors="replace")
        return refused


def _headers() -> dict[str, str]:
    """Return the headers that Ray's own command sends. An `Authorization` in $RAY_JOB_HEADERS wins over the token."""
    try:
        headers = json.loads(os.environ.get("RAY_JOB_HEADERS") or "{}")
    except ValueError:
        headers = None
    if not isinstance(headers, dict) or not all(map(_is_header, headers, headers.values())):
        what = "RAY_JOB_HEADERS is not a JSON object of HTTP headers."  # without the value, which is a secret
        raise ConfigError(what, where="RAY_JOB_HEADERS", advice="""write it as '{"NAME": "VALUE"}'""")
    if "authorization" not in map(str.lower, headers) and (token := _find_token()):
        headers["Authorization"] = f"Bearer {token}"
    return headers


def _is_header(name: str, value: object) -> bool:
    return isinstance(value, str) and bool(re.fullmatch(r"[!-9;-~]+", name) and re.fullmatch(r"[\t -\xff]*", value))


def _find_token() -> str:
    """Return Ray's token, from where Ray's own client takes it. It is empty if there is none."""
    if token := os.environ.get("RAY_AUTH_TOKEN"):
        return token
    path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH", "~/.ray/auth_token")).expanduser()
    return path.read_text().strip() if path.is_file() else ""


def _bypass_proxy(host: str) -> None:
    """Add a host of the local network to `no_proxy`, which Ray's client reads too. A proxy would not find it."""
    local = "." not in host
    with suppress(ValueError):
        local = ip_address(host).is_private
    if local and not proxy_bypass(host):
        known = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        os.environ["no_proxy"] = f"{known},{host}" if known else host
