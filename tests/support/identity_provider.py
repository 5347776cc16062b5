"""An OpenID Connect provider on loopback, which publishes its key and signs tokens."""

import base64
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

AUDIENCE = "starling"


def base64url(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        document = self.server.provider.documents().get(self.path)
        self.send_json(200 if document else 404, document)

    def send_json(self, status, document):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass


class IdentityProvider:
    def __init__(self, handler=Handler):
        self.use_key("one")
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
        self.server.provider = self
        self.issuer = f"http://127.0.0.1:{self.server.server_port}"
        # The flags with which a node accepts its tokens.
        self.flags = ("--jwt-issuer", self.issuer, "--jwt-audience", AUDIENCE)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def use_key(self, name):
        """Replaces its key with a new one."""
        self.key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        self.key_id = name

    def documents(self):
        """What it publishes, by path."""
        numbers = self.key.public_key().public_numbers()
        n, e = (base64url(number.to_bytes((number.bit_length() + 7) // 8)) for number in (numbers.n, numbers.e))
        return {
            "/.well-known/openid-configuration": {"issuer": self.issuer, "jwks_uri": f"{self.issuer}/keys"},
            "/keys": {"keys": [{"kty": "RSA", "kid": self.key_id, "use": "sig", "alg": "RS256", "n": n, "e": e}]},
        }

    def token(self, *names, seconds=3600, **claims):
        expires = int(time.time()) + seconds
        claims = {"iss": self.issuer, "aud": AUDIENCE, "sub": "user-1", "exp": expires, "groups": names, **claims}
        header = {"alg": "RS256", "kid": self.key_id}
        text = ".".join(base64url(json.dumps(part).encode()) for part in (header, claims))
        return f"{text}.{base64url(self.key.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256()))}"

    def stop(self):
        self.server.shutdown()
        self.server.server_close()
