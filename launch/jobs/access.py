"""What a request to Ray's dashboard takes from the environment: the token, headers, certificates and proxies."""

from __future__ import annotations

import json
import os
import re
import ssl
from contextlib import suppress
from ipaddress import ip_address
from urllib.request import proxy_bypass

from zoray.errors import ConfigError
from zoray.system.ray_token import find_token


def find_headers() -> dict[str, str]:
    """Return the headers of $RAY_JOB_HEADERS, and Ray's token. Beside a login, the token has Ray's second header."""
    try:
        headers = json.loads(os.environ.get("RAY_JOB_HEADERS") or "{}")
    except ValueError:
        headers = None
    if not isinstance(headers, dict) or not all(map(_is_header, headers, headers.values())):
        what = "RAY_JOB_HEADERS is not a JSON object of HTTP headers."  # without the value, which is a secret
        raise ConfigError(what, where="RAY_JOB_HEADERS", advice="""write it as '{"NAME": "VALUE"}'""")
    given = set(map(str.lower, headers))
    name = "X-Ray-Authorization" if "authorization" in given else "Authorization"
    if name.lower() not in given and (token := find_token()):
        headers[name] = f"Bearer {token}"
    return {name: value.strip() for name, value in headers.items()}


def _is_header(name: str, value: object) -> bool:
    return isinstance(value, str) and bool(re.fullmatch(r"[!-9;-~]+", name) and re.fullmatch(r"[\t -\xff]*", value))


def trusted_certificates() -> str | bool:
    """Return `verify` for `requests`. On its own, that reads neither OpenSSL's variables nor the system's store."""
    named = map(os.environ.get, ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR"))
    system = ssl.get_default_verify_paths()
    return next(filter(None, [*named, system.cafile, system.capath]), True)


def bypass_proxy(host: str) -> None:
    """Add a host of the local network to `no_proxy`, which Ray's client reads too. A proxy would not find it."""
    # `requests` sends even a request for 127.0.0.1 to the proxy, and the token with it.
    local = "." not in host
    with suppress(ValueError):
        local = ip_address(host).is_private
    if local and not proxy_bypass(host):
        known = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        os.environ["no_proxy"] = f"{known},{host}" if known else host
