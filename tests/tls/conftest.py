"""Certificates for the TLS tests, which run on both event loops."""

import asyncio
import ssl
from pathlib import Path

import pytest
import uvloop

from kvstore.server.transport.certificates import make_ca, make_client, make_node


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories():
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


class Pki:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.issuer = make_ca()
        self.ca, _ = self.issuer.write(directory, "ca")
        self.cert, self.key = self.renew()
        make_client(self.issuer, "app").write(directory, "app")
        self.settings = {"tls_cert": self.cert, "tls_key": self.key, "tls_ca": self.ca}

    def renew(self, *, issuer=None, host="127.0.0.1", days=365):
        return make_node(issuer or self.issuer, "node", [host], days=days).write(self.directory, "node", replace=True)

    def context(self, name: str = "") -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if name:
            context.load_cert_chain(self.directory / f"{name}.crt", self.directory / f"{name}.key")
        return context


@pytest.fixture
def pki(tmp_path: Path) -> Pki:
    return Pki(tmp_path)


@pytest.fixture(autouse=True)
def no_tracebacks(caplog):
    yield
    assert [record.getMessage() for record in caplog.get_records("call") if record.exc_info] == []
