"""Tokens, addresses, redirects and errors, against an HTTP server on loopback."""

import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
import starling_client as starling
from starling_client import InvalidRequest, NotFound, PermissionDenied, StarlingError, Unavailable, transport
from starling_client.errors import TooLarge


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.path, self.headers["Authorization"]))
        status = self.server.statuses.pop(0) if self.server.statuses else 200
        self.send_response_only(status)
        self.send_header("Location", f"{self.server.url}/moved")
        self.end_headers()
        self.wfile.write(b'{"output": 7}' if status == 200 else b'{"error": "the reason"}')


@pytest.fixture(autouse=True)
def server(monkeypatch):
    """Responds with each of `statuses` in turn, and then with 200. Retries do not wait."""
    monkeypatch.delenv("STARLING_TOKEN", raising=False)
    monkeypatch.delenv("STARLING_CA", raising=False)
    monkeypatch.setattr(transport, "time", SimpleNamespace(sleep=lambda _: None))
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.requests, server.statuses = f"http://127.0.0.1:{server.server_port}", [], []
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def predict(url, model="churn", token=None):
    return starling.connect(url=url, token=token).predict(model, {"a": 1}).output.tolist()


def test_the_token_argument_overrides_the_environment_and_white_space_is_stripped(server, monkeypatch):
    predict(server.url)
    monkeypatch.setenv("STARLING_TOKEN", "variable\n")
    predict(server.url)
    predict(server.url, token=" argument\r\n")
    assert [header for _, header in server.requests] == [None, "Bearer variable", "Bearer argument"]


@pytest.mark.parametrize("token", ["secret\nx", "secret x", "secret\u200b"])
def test_a_malformed_token_is_refused_without_being_quoted(server, token):
    with pytest.raises(InvalidRequest, match="visible ASCII") as raised:
        predict(server.url, token=token)
    assert "secret" not in str(raised.value)


def test_a_token_for_a_remote_address_requires_tls():
    assert transport.check_url("https://starling.invalid", has_token=True) == "https://starling.invalid"
    with pytest.raises(InvalidRequest, match="only over TLS"):
        starling.connect(url="http://starling.invalid", token="secret")


@pytest.mark.parametrize(
    "url",
    ["{}", "ftp://{}", "http://user:secret@{}", "http://{}?a=1", "http://"]
    + ["http://127.0.0.1:abc", "http://127.0.0.1:65536", "http://[::1", "http:// {}"],
)
def test_a_malformed_address_is_refused(server, url):
    with pytest.raises(InvalidRequest, match="^`url` must be"):
        starling.connect(url=url.format(server.url.removeprefix("http://")))


def test_the_path_of_the_address_is_kept_and_the_model_name_is_escaped(server):
    predict(f"{server.url}/ml/", "a/b c")
    assert server.requests == [("/ml/v1/models/a%2Fb%20c:predict", None)]


def test_an_unreachable_node_is_skipped_and_is_an_error_if_it_is_the_only_one(server):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{not_listening.getsockname()[1]}"
        assert transport.Transport([url, server.url], None, "", True, 60).post("/", {})[0] == b'{"output": 7}'
        with pytest.raises(Unavailable, match=f"no node can be reached: {url}"):
            predict(url)


@pytest.mark.parametrize(
    ("error", "statuses"),
    [
        (InvalidRequest, [400, 415, 422]),
        (TooLarge, [413]),
        (PermissionDenied, [401, 403]),
        (NotFound, [404]),
        (Unavailable, [502, 504]),
        (StarlingError, [500]),
        pytest.param(StarlingError, [301, 302, 307, 308], id="redirects"),
    ],
)
def test_an_error_or_a_redirect_raises_its_class_after_one_request(server, error, statuses):
    for status in statuses:
        server.statuses, server.requests = [status], []
        with pytest.raises(StarlingError, match="^the reason$") as raised:
            predict(server.url, token="secret")
        assert (raised.type, len(server.requests)) == (error, 1), status


@pytest.mark.parametrize("status", [429, 503])
def test_a_rejected_request_is_sent_up_to_four_times(server, status):
    server.statuses = [status] * 7
    with pytest.raises(Unavailable, match="^the reason$"):
        predict(server.url)
    assert (predict(server.url), len(server.requests)) == ([7], 8)
