"""Certificates as organizations issue them: intermediate CAs, chain files, and CAs that strict clients refuse."""

import asyncio
import ssl
import subprocess

import aiohttp
import pytest

from kvstore.base.errors import StartRefused
from kvstore.cli.server.dev_security import DevSecurity
from kvstore.cli.transfer.etcd_options import EtcdOptions
from kvstore.client import Client, SyncClient
from kvstore.client.credentials import Credentials
from kvstore.server.transport.tls import NodeTls, _handshake
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.tls.requests import call

HOST = "127.0.0.1"
KEY_USAGE, CONSTRAINTS = "keyUsage=critical,keyCertSign,cRLSign", "basicConstraints=critical,CA:TRUE"
CA = (CONSTRAINTS, KEY_USAGE)
NODE = (f"subjectAltName=IP:{HOST}", "extendedKeyUsage=serverAuth,clientAuth")


class Company:
    """root issues the CAs ours and theirs, which issue node and stranger."""

    def __init__(self, directory):
        self.directory = directory
        self.issue("root", None, *CA)
        for ca, leaf in ("ours", "node"), ("theirs", "stranger"):
            self.issue(ca, "root", *CA)
            self.issue(leaf, ca, *NODE)

    def issue(self, name, issuer, *extensions):
        command = "openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        command += f" -subj /CN={name} -keyout {name}.key -out {name}.crt"
        command += f" -CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
        command += "".join(f" -addext {one}" for one in extensions)
        subprocess.run(command.split(), cwd=self.directory, check=True, capture_output=True)

    def file(self, names):
        """A PEM file of the certificates in `names`, such as "node+ours"."""
        path = self.directory / f"{names}.crt"
        path.write_text("".join((self.directory / f"{name}.crt").read_text() for name in names.split("+")))
        return path

    def tls(self, chain, ca):
        return NodeTls(self.file(chain), self.directory / f"{chain.split('+')[0]}.key", self.file(ca), host=HOST)


@pytest.fixture
def company(tmp_path):
    return Company(tmp_path)


CLIENTS = {
    "client and kvctl": lambda ca: Credentials(ca_file=ca).ssl_context(),
    "--from-etcd": lambda ca: EtcdOptions(from_etcd=HOST, etcd_ca_file=str(ca)).ssl_context(),
    "kvstore dev": lambda ca: DevSecurity(tls_ca=ca).ssl(),
}


@pytest.mark.parametrize("client", CLIENTS)
def test_clients_trust_an_intermediate_but_not_its_sibling(company, client):
    context = CLIENTS[client](company.file("ours"))
    for chain in "node", "node+ours", "node+ours+root":
        _handshake(company.tls(chain, "ours").contexts.server, context, HOST)
    with pytest.raises(ssl.SSLCertVerificationError):
        _handshake(company.tls("stranger+theirs+root", "root").contexts.server, context, HOST)


@pytest.mark.parametrize("port", ["server", "server_h2"])
def test_nodes_trust_an_intermediate_but_not_its_sibling(company, port, caplog):
    ours = company.tls("node+ours+root", "ours").contexts
    stranger = company.tls("stranger+theirs+root", "root").contexts  # it trusts us, so only we can refuse
    _handshake(getattr(ours, port), company.tls("node", "ours").contexts.client, HOST)
    for server, client in (getattr(ours, port), stranger.client), (stranger.server, ours.client):
        with pytest.raises(ssl.SSLCertVerificationError):
            _handshake(server, client, HOST)
    assert caplog.messages == []


def test_a_chain_file_links_a_certificate_to_the_ca(company):
    company.issue("team", "ours", *CA)
    company.issue("deep", "team", *NODE)
    for ca in "ours", "root":
        company.tls("deep+team+ours", ca)
    for chain, missing in ("deep", "team"), ("deep+team", "ours"):
        with pytest.raises(StartRefused, match=f"Add the issuer 'CN={missing}'"):
            company.tls(chain, "root")


def test_a_node_certificate_is_not_a_ca(company):
    with pytest.raises(StartRefused, match="contains no CA certificate"):
        company.tls("node", "node")
    with pytest.raises(StartRefused, match="is not trusted"):
        company.tls("node", "node+theirs")


@pytest.mark.parametrize(
    ("ca", "node", "remedy"),
    [
        ((CONSTRAINTS,), (), f"'CN=ours' with {KEY_USAGE}."),
        (("basicConstraints=CA:TRUE",), (), f"'CN=ours' with {CONSTRAINTS} and {KEY_USAGE}."),
        (CA, ("authorityKeyIdentifier=none",), "'CN=node' with authorityKeyIdentifier=keyid."),
        (CA, ("keyUsage=digitalSignature,keyCertSign",), "the certificate or its CA to conform to RFC 5280."),
    ],
)
def test_a_certificate_that_strict_clients_refuse_is_served_with_a_warning(company, caplog, ca, node, remedy):
    company.issue("ours", "root", *ca)
    company.issue("node", "ours", *NODE, *node)
    company.tls("node", "ours")
    (warning,) = caplog.messages
    assert "Python 3.13" in warning
    assert f"Reissue {remedy}" in warning


@pytest.mark.parametrize("client", CLIENTS)
def test_clients_ignore_the_strict_default_of_python_3_13(company, client, monkeypatch):
    def strict(**options):
        context = default(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    default = ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", strict)
    company.issue("root", None, CONSTRAINTS)
    company.issue("node", "root", *NODE)
    _handshake(company.tls("node", "root").contexts.server, CLIENTS[client](company.file("root")), HOST)


async def test_a_reload_takes_a_new_intermediate_and_warns(company, caplog):
    tls = company.tls("node", "ours")
    before = tls.contexts
    company.issue("ours", "root", CONSTRAINTS)
    company.issue("node", "ours", *NODE)
    watching = asyncio.create_task(tls.watch())
    tls.request_reload()
    await until(lambda: tls.contexts is not before)
    watching.cancel()
    await asyncio.wait([watching])
    assert f"Reissue 'CN=ours' with {KEY_USAGE}" in caplog.text
    _handshake(tls.contexts.server, Credentials(ca_file=company.file("ours")).ssl_context(), HOST)


@pytest.mark.slow
async def test_a_cluster_runs_on_an_intermediate(company):
    ca, keys = company.file("ours"), company.directory
    files = {"tls_cert": company.file("node+ours"), "tls_key": keys / "node.key", "tls_ca": ca}
    stranger = {"cert_file": company.file("stranger+theirs+root"), "key_file": keys / "stranger.key"}
    async with LocalCluster(3, etcd_listen=(f"{HOST}:0",), **files) as cluster:
        address = cluster.address("n1")
        async with Client([address], ca_file=ca) as kv:
            await kv.put("a", "1")

        def read():
            with SyncClient([address], ca_file=ca) as kv:
                return kv.get("a")

        assert await asyncio.to_thread(read) == b"1"
        for port in address, cluster.etcd_address():
            assert (await call(port, "/nothing", Credentials(ca_file=ca).ssl_context()))[0] == 404
            with pytest.raises(aiohttp.ClientError):
                await call(port, "/nothing", Credentials(ca_file=ca, **stranger).ssl_context())
