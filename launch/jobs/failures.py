"""Errors for a failed request to Ray's dashboard. Each says who has answered: a proxy, Ray, or nobody."""

from __future__ import annotations

import json
import ssl
from contextlib import suppress
from http.client import BadStatusLine, HTTPException, UnknownProtocol
from urllib.parse import urlsplit

import requests
import urllib3

from zoray.errors import ResourceError
from zoray.masking import mask_secrets
from zoray.system.direct_http import root_cause

LINK_ERRORS = (OSError, ValueError, HTTPException, urllib3.exceptions.HTTPError)
"""What is raised in sending a request, or in reading its reply."""

PROXY_FAULTS = (408, 429, 502, 503, 504)
"""HTTP statuses with which a proxy says that a later attempt may work."""

_OF_OTHER_SERVERS = (BadStatusLine, UnknownProtocol, UnicodeDecodeError, json.JSONDecodeError)
_HEADERS_ADVICE = """Behind a proxy with a login, set RAY_JOB_HEADERS='{"Cookie": "..."}'"""


class Refused(ResourceError):
    """The dashboard or a proxy has replied with an error, so repeating the request would not help.

    Attributes:
        status: The HTTP status.
        reply: The body of the reply.
        is_of_proxy: Whether a proxy has written the reply, and not Ray.
    """

    status = 0
    reply = ""
    is_of_proxy = False


def is_transient(error: BaseException, has_replied: bool) -> bool:
    """Return whether a later attempt may work. Until the dashboard has replied, its address may be wrong."""
    if not isinstance(error, LINK_ERRORS):
        return False
    if (response := _response(error)) is not None:
        return response.status_code in PROXY_FAULTS
    is_closed_port = isinstance(root_cause(error), ConnectionRefusedError)
    is_wrong = isinstance(error, ValueError) or _is_of_other_server(error) or _is_of_certificate(error)
    return has_replied or not (is_closed_port or is_wrong)


def explain(error: Exception, address: str, headers: dict[str, str], has_replied: bool) -> ResourceError:
    """Return the error that the user gets."""
    response = _response(error)
    what, advice = _what_and_advice(error, address, headers, has_replied)
    if variable := _proxy_variable(address):
        what += f" The request went through the proxy in {variable}."
        advice = f"if that proxy cannot reach the head, add {urlsplit(address).hostname} to no_proxy. Or else {advice}"
    if response is None or response.status_code in PROXY_FAULTS:
        return ResourceError(what, where=address, advice=advice)
    refused = Refused(what, where=address, advice=advice)
    refused.status = response.status_code
    refused.is_of_proxy = _is_of_proxy(response)
    with suppress(*LINK_ERRORS), response:
        refused.reply = response.content.decode(errors="replace")
    return refused


def _what_and_advice(error: Exception, address: str, headers: dict[str, str], has_replied: bool) -> tuple[str, str]:
    response = _response(error)
    status = 0 if response is None else response.status_code
    reason = mask_secrets(str(root_cause(error)) if response is None else f"HTTP {status} {response.reason}")
    is_of_proxy = response is not None and _is_of_proxy(response)
    if response is not None and response.is_redirect:
        target = mask_secrets(response.headers["Location"].partition("?")[0])
        return (
            f"A proxy redirects the request to {target}.",
            f"if the dashboard has moved there, give its new address. {_HEADERS_ADVICE}",
        )
    if status in (401, 403, 407) and is_of_proxy:
        return (
            f"A proxy in front of Ray refuses the request: {reason}.",
            """give its login in RAY_JOB_HEADERS, as '{"Authorization": "Basic BASE64"}' or '{"Cookie": "..."}'""",
        )
    if status in (401, 403):
        has_login = "x-ray-authorization" in map(str.lower, headers)
        more = "The proxy must remove the header Authorization, which Ray would take for the token"
        return (
            f"The cluster refuses {'this token or login' if headers else 'requests without a token'}.",
            "set RAY_AUTH_TOKEN to what `ray get-auth-token` prints on the head, or RAY_AUTH_MODE=disabled if the "
            "cluster has no authentication. " + (more if has_login else _HEADERS_ADVICE),
        )
    if _is_of_certificate(error):
        return (
            f"The certificate of this address cannot be checked: {reason}.",
            "name the file with its authority's certificate in SSL_CERT_FILE, or in REQUESTS_CA_BUNDLE if that is set",
        )
    if _is_of_other_server(error):
        return (
            "Ray's job server does not answer: a login page or another server replies, and not Ray's dashboard.",
            f"give the address of Ray's dashboard, as http://HEAD:8265. {_HEADERS_ADVICE}",
        )
    if is_of_proxy:
        reason = f"a proxy replies {reason}"
    if has_replied or (status >= 500 and not _proxy_variable(address)):
        return (
            f"Ray's head has failed, was replaced, or cannot be reached any more: {reason}.",
            f"nothing that was committed is lost. When the head is back, `zoray list --address {address}` "
            "shows whether the run goes on, or needs `zoray resume`",
        )
    return (
        f"Ray's job server does not answer: {reason}.",
        "give the address of Ray's dashboard, as http://HEAD:8265, or start an ended port-forward again",
    )


def _response(error: Exception) -> requests.Response | None:
    return error.response if isinstance(error, requests.HTTPError) else None


def _is_of_proxy(response: requests.Response) -> bool:
    """Ray writes its errors as plain text or JSON, and asks for no login. A proxy also replaces `Server`."""
    if "aiohttp" in response.headers.get("Server", ""):
        return False
    is_page = "html" in response.headers.get("Content-Type", "")
    return is_page or "WWW-Authenticate" in response.headers or response.status_code in (407, *PROXY_FAULTS)


def _is_of_other_server(error: Exception) -> bool:
    return type(root_cause(error)) in _OF_OTHER_SERVERS  # a closed connection is a subclass of `BadStatusLine`


def _is_of_certificate(error: Exception) -> bool:
    return isinstance(root_cause(error), ssl.SSLCertVerificationError) or "CA certificate bundle" in str(error)


def _proxy_variable(address: str) -> str | None:
    """Return the variable with the proxy through which requests go. Its value may have a password."""
    with suppress(ValueError):
        proxies = requests.utils.get_environ_proxies(address)
        return next((f"{scheme}_proxy" for scheme in (urlsplit(address).scheme, "all") if scheme in proxies), None)
    return None
