"""HTTP requests to this machine or its cluster, which a proxy from the environment would not find."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from requests import Response


def request(method: str, url: str, **options: Any) -> Response:
    """Call `requests.request` without proxies and ~/.netrc. Raise an `OSError` if it fails, or for an error status."""
    import requests  # late: most commands ask nobody

    with requests.Session() as session:
        session.trust_env = False
        response = session.request(method, url, **options)
    response.raise_for_status()
    return response


def root_cause(error: BaseException) -> BaseException:
    """Return the innermost error: `requests` wraps those of `urllib3`, and that those of the system."""
    wrapped = (getattr(error, "reason", None), *error.args, error.__cause__)
    return next((root_cause(inner) for inner in wrapped if isinstance(inner, BaseException)), error)
