"""Creating and validating certificate files."""

import random
import ssl
import subprocess

import pytest
from click.testing import CliRunner

from kvstore.base.errors import StartRefused
from kvstore.cli.main import kvctl, kvstore
from kvstore.server.transport.certificates import make_ca, make_client
from kvstore.server.transport.tls import NodeTls


def load(directory):
    return NodeTls(directory / "node.crt", directory / "node.key", directory / "ca.crt", host="127.0.0.1")


def openssl(pki, command):
    subprocess.run(["openssl", *command.split()], cwd=pki.directory, check=True, capture_output=True)


FAULTS = {
    "does not match --tls-key": lambda pki: pki.key.write_bytes(make_ca().key),
    "not a PEM private key": lambda pki: pki.key.write_text("text"),
    "is encrypted": lambda pki: openssl(pki, "pkey -in app.key -aes128 -passout pass:test -out node.key"),
    "expired at": lambda pki: pki.renew(days=-0.01),
    "not trusted by --tls-ca": lambda pki: pki.renew(issuer=make_ca()),
    "valid for localhost, but this node advertises 127.0.0.1": lambda pki: pki.renew(host="localhost"),
    "No such file": lambda pki: pki.ca.unlink(),
    "not a complete PEM": lambda pki: pki.ca.write_bytes(pki.issuer.cert + make_ca().cert[:200]),
    "not a node certificate": lambda pki: make_client(pki.issuer, "a").write(pki.directory, "node", replace=True),
}


@pytest.mark.parametrize("message", FAULTS)
def test_bad_files_are_explained(pki, message):
    FAULTS[message](pki)
    with pytest.raises(StartRefused, match=message):
        load(pki.directory)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_corrupt_certificates_are_refused(pki):
    rng, der = random.Random(1), ssl.PEM_cert_to_DER_cert(pki.cert.read_text())
    for position in range(len(der) - 80):  # the signed part
        damaged = bytearray(der)
        damaged[position] ^= 1 << rng.randrange(8)
        pki.cert.write_text(ssl.DER_cert_to_PEM_cert(bytes(damaged)))
        with pytest.raises(StartRefused):
            load(pki.directory)


def test_openssl_certificates(pki):
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    openssl(pki, f"req -x509 {key} -subj /CN=ca -days 2 -keyout ca.key -out ca.crt")
    openssl(pki, f"req {key} -subj /CN=127.0.0.1 -keyout node.key -out csr")

    def sign(extensions):
        (pki.directory / "ext").write_text(extensions)
        openssl(pki, "x509 -req -in csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile ext -out node.crt")
        return load(pki.directory)

    host, usages = "subjectAltName=IP:127.0.0.1\n", "extendedKeyUsage=serverAuth,clientAuth"
    expiry = sign(host + usages).contexts.expiry
    assert expiry["ca"] < expiry["node"]
    others = (f"{host}extendedKeyUsage={one}" for one in ("serverAuth", "clientAuth", "anyExtendedKeyUsage"))
    for extensions in ("", host, usages, *others):
        with pytest.raises(StartRefused, match=f"not a node certificate.*{usages}"):
            sign(extensions)


def test_kvctl_certs(tmp_path):
    def run(command):
        return CliRunner().invoke(kvctl, ["certs", *command.split(), "--dir", str(tmp_path)])

    def files():
        return {path.name: path.read_bytes() for path in tmp_path.iterdir()}

    assert "kvctl certs ca" in run("node node").output
    assert [run(command).exit_code for command in ("ca", "node node", "client app")] == [0, 0, 0]
    (tmp_path / "app.crt").unlink()
    before = files()
    for command in ("ca", "node node", "client app"):
        assert "already exists" in run(command).output
    for command in ("client ca --force", "client a/b", "node n2 --host n2:7001"):
        assert run(command).exit_code == 2
    assert files() == before
    assert run("node node --force").exit_code == 0
    assert {name for name, data in files().items() if data != before[name]} == {"node.crt", "node.key"}
    assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.key")} == {0o600}
    load(tmp_path)


@pytest.mark.parametrize("command", ["dev --tls-key k", "serve --name n --tls-ca c", "serve --name n --tls-mode send"])
def test_incomplete_flags(command, tmp_path):
    result = CliRunner().invoke(kvstore, [*command.split(), "--data", str(tmp_path)])
    assert result.exit_code == 2
    assert "--tls-cert, --tls-key and --tls-ca" in result.output
