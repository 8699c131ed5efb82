"""HTTP requests to Ray's dashboard, over a link that may drop them or cut their replies short.

They are made with `requests`, as those of Ray's own client are, so that certificates and proxies apply to both alike.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import IO, Any, cast
from urllib.parse import urljoin, urlsplit

import requests
import tenacity

from launch.jobs.access import bypass_proxy, find_headers, trusted_certificates
from launch.jobs.failures import LINK_ERRORS, explain, is_transient
from zoray.errors import ConfigError
from zoray.masking import has_login

RETRY_SECONDS = 120.0
"""Seconds for which a request is repeated, from its first failure on."""

_FIRST_RETRY_SECONDS = 3.0
"""The limit while the dashboard has never replied: the address may be wrong."""

_QUIET_SECONDS = 5.0
_LONGEST_PAUSE = 3.0
_MOST_REDIRECTS = 3


@dataclass
class Upload:
    """A body in chunks, which each attempt reads anew. Its length keeps `requests` from a chunked transfer."""

    chunks: Iterable[bytes]
    size: int

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.chunks)

    def __len__(self) -> int:
        return self.size


class Dashboard:
    """The connection to one dashboard. A request may arrive twice, so each must be idempotent.

    Attributes:
        address: The given address, or the one to which a proxy has redirected it.
        verify: The certificates that are trusted, as `requests` takes them.
        headers: Ray's token, and the headers in $RAY_JOB_HEADERS.
        retry_seconds: How long an outage may last.
    """

    def __init__(self, address: str) -> None:
        if has_login(address) or "?" in address:
            what = "The dashboard's address has a login or a query, which logs and the run's page would show."
            advice = """leave it out. For a login, set RAY_JOB_HEADERS='{"Authorization": "Basic BASE64"}'"""
            raise ConfigError(what, where="--address, ZORAY_ADDRESS or RAY_ADDRESS", advice=advice)
        self.address = (address if "://" in address else f"http://{address}").rstrip("/")
        bypass_proxy(urlsplit(self.address).hostname or "")
        self.headers = find_headers()
        self.verify = trusted_certificates()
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
        self, path: str, method: str = "GET", data: bytes | Upload | None = None, timeout: float = 60
    ) -> IO[bytes]:
        """Send a request once, and return its reply's body. Both raise one of `LINK_ERRORS`."""
        for _ in range(_MOST_REDIRECTS):
            url = self.address + path
            response = requests.request(
                method,
                url,
                data=data,
                headers={"Accept-Encoding": "identity"} | self.headers,
                auth=(lambda request: request) if self.headers else None,  # or ~/.netrc would replace the token
                verify=self.verify,
                timeout=timeout,
                stream=True,
                allow_redirects=False,  # `requests` would turn a POST into a GET, and give another host our headers
            )
            if response.status_code < 300:
                return cast(IO[bytes], response.raw)
            moved = _moved_address(url, response.headers["Location"], path) if response.is_redirect else None
            if moved is None:
                break
            response.close()
            self.address = moved
        raise requests.HTTPError(response=response)

    def retrying[T](self, attempt: Callable[[], T]) -> T:
        """Call a function that sends a request and reads its reply, until it succeeds.

        `urllib3.Retry` would not repeat a reply that is cut short, and counts attempts instead of seconds.

        Raises:
            Refused: The dashboard has replied with an error.
            ResourceError: It cannot be reached.
        """
        limit = self.retry_seconds if self.has_replied else min(self.retry_seconds, _FIRST_RETRY_SECONDS)
        failed: list[float] = []  # the time of each failure

        def tell_once(_: object) -> None:
            if sum(moment - failed[0] >= _QUIET_SECONDS for moment in failed) == 1:
                print(f"note: {self.address} does not reply; trying for up to {limit:g} s", file=sys.stderr)

        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_exception(lambda error: is_transient(error, self.has_replied)),
            after=lambda _: failed.append(time.monotonic()),
            stop=lambda _: failed[-1] - failed[0] >= limit,
            wait=tenacity.wait_exponential(0.02, max=_LONGEST_PAUSE),
            before_sleep=tell_once,
            reraise=True,
        )
        try:
            result = retrying(attempt)
        except LINK_ERRORS as error:
            raise explain(error, self.address, self.headers, self.has_replied) from None
        self.has_replied = True
        return result


def _moved_address(url: str, location: str, path: str) -> str | None:
    """Return the dashboard's new address, if a redirect keeps the path, the host and TLS. No token goes elsewhere."""
    target = urljoin(url, location)
    old, new = urlsplit(url), urlsplit(target)
    is_safe = new.hostname == old.hostname and new.scheme in ("https", old.scheme) and not has_login(target)
    address = target.removesuffix(path)
    return address if is_safe and address != target and "?" not in address else None
