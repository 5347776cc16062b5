"""Sends requests to the REST port. It follows no redirect, and uses no proxy."""

import contextlib
import http.client
import ipaddress
import json
import re
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import SplitResult, urlsplit

from .errors import InvalidRequest, NotFound, PermissionDenied, StarlingError, TooLarge, Unavailable

ERRORS: dict[int, type[StarlingError]] = {
    **dict.fromkeys((400, 415, 422), InvalidRequest),
    **dict.fromkeys((401, 403), PermissionDenied),
    404: NotFound,
    413: TooLarge,
    **dict.fromkeys((429, 502, 503, 504), Unavailable),
}
# The node has not done the work, so sending the request again repeats nothing.
RETRIED = (429, 503)
WAITS_SECONDS = (0.2, 1.0, 3.0)
CONNECT_SECONDS = 5.0


@dataclass
class Transport:
    urls: Sequence[str]
    token: str | None = field(repr=False)
    # In PEM.
    authorities: str = field(repr=False)
    trusts_system: bool
    timeout: float

    def post(
        self, path: str, body: Any, headers: dict[str, str] | None = None
    ) -> tuple[bytes, http.client.HTTPMessage]:
        sent, waits = json.dumps(body).encode(), iter(WAITS_SECONDS)
        while True:
            response, answer = self.send(path, sent, {"Content-Type": "application/json", **(headers or {})})
            if response.status in (200, 202):
                return answer, response.headers
            if response.status not in RETRIED or (wait := next(waits, None)) is None:
                raise ERRORS.get(response.status, StarlingError)(reason_in(answer) or f"status {response.status}")
            time.sleep(wait)

    def send(self, path: str, body: bytes, headers: dict[str, str]) -> tuple[http.client.HTTPResponse, bytes]:
        connection, address = self.open()
        if self.token and (address.scheme == "https" or is_loopback(address.hostname)):
            headers = {**headers, "Authorization": f"Bearer {self.token}"}
        try:
            connection.sock.settimeout(self.timeout)
            # The node refuses a large request by its headers, and may close the connection before the body is sent.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request("POST", address.path.rstrip("/") + path, body, headers)
            response = connection.getresponse()
            return response, response.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unavailable(f"{address.netloc} has not answered: {error!r}") from error
        finally:
            connection.close()

    def open(self) -> tuple[http.client.HTTPConnection, SplitResult]:
        """Connects to the first node that accepts, and begins with that one next time."""
        failures = []
        for url in self.urls:
            address = urlsplit(url)
            connection = http.client.HTTPConnection(address.netloc, timeout=CONNECT_SECONDS)
            if address.scheme == "https":
                connection = http.client.HTTPSConnection(address.netloc, timeout=CONNECT_SECONDS, context=self.tls())
            try:
                connection.connect()
            except OSError as error:
                failures.append(f"{url}: {error}")
                continue
            self.urls = [url, *(other for other in self.urls if other != url)]
            return connection, address
        raise Unavailable(f"no node can be reached: {'; '.join(failures)}")

    def tls(self) -> ssl.SSLContext:
        context = ssl.create_default_context() if self.trusts_system else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.authorities:
            context.load_verify_locations(cadata=self.authorities)
            # From Python 3.13 on, it would ask for extensions that a private authority need not have.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


def check_token(token: str | None, source: str) -> str | None:
    """Strips white space. Python's own error for an invalid header would quote the token."""
    if not token:
        return None
    stripped = str(token).strip()
    if not re.fullmatch("[!-~]+", stripped):
        raise InvalidRequest(f"{source} must be one word of visible ASCII, as `starling token create` prints it")
    return stripped


def check_url(url: str, has_token: bool) -> str:
    try:
        address = urlsplit(url)
        # This checks the host and the port, and does not connect.
        host = address.hostname and http.client.HTTPConnection(address.hostname, address.port or 80).host
    except (ValueError, http.client.InvalidURL):
        host = None
    if not host or address.scheme not in ("http", "https") or "@" in address.netloc or address.query:
        raise InvalidRequest("`url` must be such as http://localhost:8000 or https://starling.example.com")
    if has_token and address.scheme == "http" and not is_loopback(address.hostname):
        raise InvalidRequest(f"a token is sent only over TLS; give the address as https://{address.netloc}")
    return url


def is_loopback(host: str | None) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host or "").is_loopback
    except ValueError:
        return False


def reason_in(answer: bytes) -> str:
    try:
        said = json.loads(answer)
        return str(said.get("error") or said["reason"])
    except (ValueError, KeyError, AttributeError):
        return answer[:1000].decode(errors="replace")
