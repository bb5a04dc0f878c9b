"""A certificate's validity is the earliest in its chain, and a bundle says whom a change locks out."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from kvstore.cli.diagnosis.doctor_refusals import certificates
from kvstore.cli.diagnosis.evidence import _own_certificate
from kvstore.server.transport.certificates import make_ca, make_client, validity_of
from tests.cli.conftest import Kvctl
from tests.cli.doctor import evidence
from tests.cli.sample_documents import status

ctl = Kvctl("127.0.0.1:1")  # never asked
HOSTS = "--host n1=10.0.0.1 --host n2=10.0.0.2 --host n3=10.0.0.3 --archive s3://b/p --s3-instance-role"
SECRETS = Path("c/secrets")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def bundle(options="", **expected):
    return ctl("bundle", "c", *options.split(), **expected)


def end_of(path):
    return validity_of(path.read_bytes(), b"").end


def test_a_bundle_is_valid_no_longer_than_its_ca():
    created = bundle(f"{HOSTS} --days 7300")
    end = end_of(SECRETS / "ca.crt")
    assert f"the certificates are valid until {end:%F}" in created.stdout
    assert f"the CA is valid only until {end:%F}" in created.stderr
    assert set(json.loads(bundle("-o json").stdout)["expires"].values()) == {f"{end:%FT%TZ}"}
    assert bundle("--renew").stderr == ""


def test_each_step_away_from_an_ending_ca_says_what_it_changes():
    bundle(HOSTS)
    old, new = make_ca(days=10), make_ca()
    old.write(SECRETS, "ca", replace=True)
    assert "the certificate of n1, n2, n3 will not work" in bundle().stderr
    assert "--renew cannot extend that" in bundle("--renew").stderr

    (SECRETS / "ca.crt").write_bytes(old.cert + new.cert)
    (line,) = bundle().stderr.splitlines()
    assert "--renew cannot extend that" in line
    (SECRETS / "ca.key").write_bytes(new.key)
    renewed = bundle("--renew")
    assert renewed.stderr.splitlines() == [
        "warning: clients whose CA file lacks the new CA will not connect; first give them secrets/ca.crt"
    ]
    assert f"valid until {end_of(Path('c/n1/node.crt')):%F}" in renewed.stdout
    (SECRETS / "ca.crt").write_bytes(new.cert)
    (line,) = bundle().stderr.splitlines()
    assert line.startswith("warning: client certificates will be refused")
    assert bundle().stderr == ""


def test_only_dropping_a_root_token_locks_clients_out():
    bundle(HOSTS)
    path, new = SECRETS / "root-token", "kvs_Zx81hQp0Lm4Vt7Rb2Nc9Kd5Ws3Fy6Gj\n"
    path.write_text(path.read_text() + new)
    assert bundle().stderr == ""
    path.write_text(new)
    assert "the token that has left secrets/root-token" in bundle().stderr


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ("--remove n4", "n4's copies of the secrets stay valid"),
        ("--host n2=10.0.0.9", "no longer reach n2 at 10.0.0.2:7001"),
        ("--no-etcd", "etcd clients will no longer be served"),
        ("--processes 1", "drain and remove their nodes beyond the first 1"),
        ("--archive s3://b/q", "s3://b/p will get no more cuts"),
    ],
)
def test_a_change_to_a_bundle_says_once_what_it_takes_away(change, said):
    assert bundle(f"{HOSTS} --host n4=10.0.0.4 --etcd --processes 2").stderr == ""
    (line,) = bundle(change).stderr.splitlines()
    assert said in line
    assert bundle().stderr == ""


@pytest.mark.parametrize("kind", ["node", "client"])
def test_certs_warns_if_the_ca_ends_first(kind):
    ctl("certs", "ca", "--days", "100")
    assert ctl("certs", kind, "a", "--days", "90").stderr == ""
    assert f"valid only until {end_of(Path('certs/ca.crt')):%F}, when its CA" in ctl("certs", kind, "b").stderr


def test_doctor_counts_the_ca_of_its_own_certificate():
    ca, found = make_ca(days=2), evidence()
    Path("cas").write_bytes(make_ca(days=1).cert + ca.cert)  # the first is unrelated
    path, _ = make_client(ca, "ann").write(Path(), "ann")
    _own_certificate(path, "cas", found)
    end = datetime.now(UTC) + timedelta(seconds=found.own_certificate_seconds)
    assert abs(end - validity_of(ca.cert, b"").end) < timedelta(minutes=1)


def test_doctor_does_not_advise_renewing_under_an_ending_ca():
    found = evidence()
    found.statuses = {"n1": status(health={"certificate_seconds": {"node": 9e9, "ca": 60}})}
    (finding,) = certificates(found)
    assert finding.next[0].startswith("kvctl certs ca ")
    assert not any("certs node" in one for one in finding.next)
