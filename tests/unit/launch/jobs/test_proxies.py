"""Replies of a proxy in front of Ray's dashboard. tests/neighbors has the same with nginx and Ray."""

import pytest

from launch.jobs.access import trusted_certificates
from launch.jobs.dashboard import Dashboard
from launch.jobs.job_client import JobServer
from zoray.errors import ConfigError, ResourceError


def page(status, **headers):
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.0 {status} X\r\nContent-Type: text/html\r\n{lines}\r\n<html></html>".encode()


def test_a_redirect_on_the_same_host_keeps_the_method_and_the_body(head):
    head.replies = {"POST ": page(301, Location="/ray/api/jobs/"), "POST /ray/api/jobs/": {"submission_id": "a"}}
    server = JobServer(head.address)
    assert server.submit("true", {}, {}) == "a"
    assert head.commands == ["true"] * 2 and server.address == f"http://{head.address}/ray"


@pytest.mark.parametrize("target", ["http://localhost:1/api/jobs/", "/login?secret"])
def test_any_other_redirect_is_named_and_not_followed(head, target):
    head.replies = {"GET ": page(302, Location=target)}
    with pytest.raises(ResourceError, match=f"redirects the request to {target.partition('?')[0]}[.]"):
        JobServer(head.address).runs()


@pytest.mark.parametrize(("reply", "named"), [(page(401), "A proxy"), (401, "RAY_AUTH_TOKEN")])
def test_a_refusal_says_who_wants_a_login(head, reply, named):
    head.replies = {"GET ": reply}
    with pytest.raises(ResourceError, match=named):
        JobServer(head.address).runs()


def test_a_limit_on_the_size_is_the_proxys(head):
    head.replies = {"POST ": page(413)}
    with pytest.raises(ConfigError, match=r"(?s)proxy.*bucket"):
        JobServer(head.address).submit("true", {}, {})


def test_an_error_names_the_variable_of_the_proxy_that_was_used(head, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://me:secret@{head.address}")
    monkeypatch.setenv("no_proxy", "other")
    head.replies = {"GET http://head.localhost/a": page(503)}
    dashboard = Dashboard("head.localhost")
    dashboard.retry_seconds = 0
    with pytest.raises(ResourceError, match=r"(?s)http_proxy.*head.localhost to no_proxy") as caught:
        dashboard.json("GET", "/a")
    assert "secret" not in str(caught.value) and "has failed" not in str(caught.value)


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"])
def test_either_variable_names_the_trusted_certificates(variable, monkeypatch):
    for other in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE"):
        monkeypatch.delenv(other, raising=False)
    monkeypatch.setenv(variable, "own.pem")
    assert trusted_certificates() == "own.pem"
