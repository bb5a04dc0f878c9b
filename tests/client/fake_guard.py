"""TLS and a token check in front of a fake cluster."""

import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvstore.client import Client
from tests.client.fake_cluster import Cluster

TOKEN = "first-secret"


def self_signed(path: Path) -> Path:
    """Write a certificate for 127.0.0.1 and its key to one file."""
    key, name, now = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string(f"CN={path.stem}"), datetime.now(UTC)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(now - timedelta(1)).not_valid_after(now + timedelta(1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(builder.sign(key, None).public_bytes(Encoding.PEM) + private)
    return path


class Guard:
    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster()
        self.addresses: list[str] = []
        self.token = TOKEN
        self.token_file = folder / "token"
        self.token_file.write_text(TOKEN)
        self.grants = [{"keyspace": "default", "access": "read", "prefix": "orders/"}]
        self.identity = {"name": "<b>shop", "role": "", "grants": self.grants, "authentication": True}
        self.statuses: list[int] = []  # responses to the next requests
        self.requires_tls = False
        self.paths: list[str] = []
        self.ca = self_signed(folder / "node.pem")
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=self.ca)
        self.context.load_cert_chain(self.ca)
        self.context.verify_mode = ssl.CERT_OPTIONAL

    def client(self, **options: Any) -> Client:
        return Client(self.addresses, token_file=self.token_file, ca_file=self.ca, **options)

    @web.middleware
    async def check(self, request: web.Request, handler: Any) -> Any:
        self.paths.append(request.path)
        if self.requires_tls and not request.secure:
            return web.json_response({"code": "INVALID", "detail": "this node requires TLS: use https://"}, status=400)
        known = request.headers.get("Authorization") == f"Bearer {self.token}" or request.get_extra_info("peercert")
        if request.path != "/" and (self.statuses or not known):
            status = self.statuses.pop() if self.statuses else 401
            code = {401: "UNAUTHENTICATED", 403: "FORBIDDEN"}.get(status, "UNAVAILABLE")
            return web.json_response({"code": code}, status=status, headers={"Location": "/elsewhere"})
        return web.json_response(self.identity) if request.path == "/v1/whoami" else await handler(request)
