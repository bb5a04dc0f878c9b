"""kvctl bundle, and the checks that kvstore install makes of a folder. tests/deploy/test_production.py installs one."""

import itertools
import json
import random
import subprocess
import tomllib
from pathlib import Path

import pytest
from cryptography import x509

from kvstore.cli.deploy.description import Bundle, Host
from kvstore.cli.deploy.host_folder import HostFolder, trust_in
from kvstore.cli.deploy.node_settings import node_toml, parse_settings
from kvstore.cli.deploy.systemd import InstallFailed
from kvstore.server.transport.certificates import hosts_of, make_ca
from tests.cli.bundles import bundle, changed_by, files, offline, settings_of  # noqa: F401 - a fixture

THREE = "--host n1=10.0.0.1,zone=a --host n2=10.0.0.2,zone=b --host n3=db3.example.com:7101,zone=c"


def test_every_folder_is_accepted_and_private():
    bundle(f"{THREE} --etcd --processes 2 --archive /mnt/backup --extra-name LB.example.com")
    for name in ("n1", "n2", "n3"):
        folder = HostFolder.read(Path("c", name))
        assert bool(folder.follower) == (name == "n3")
        others = {files()[f"{other}/node.key"] for other in {"n1", "n2", "n3"} - {name}}
        assert not {files()["secrets/ca.key"], *others} & set(files(f"c/{name}").values())
    assert "lb.example.com" in hosts_of(x509.load_pem_x509_certificate(files()["n2/node.crt"]))
    assert [path for path in (Path("c"), *Path("c").rglob("*")) if path.stat().st_mode & 0o077] == []
    targets = {one["labels"]["instance"]: one["targets"] for one in json.loads(files()["prometheus/targets.json"])}
    assert len(targets) == 6
    assert targets["n3.2"] == ["db3.example.com:7102"]
    assert files()["secrets/root-token"].strip() not in b"".join(files("c/prometheus").values())


def test_a_later_run_changes_only_what_it_is_asked_to():
    bundle(f"{THREE} --etcd --archive s3://b/p --s3-instance-role")
    assert changed_by("") == changed_by(THREE) == set()
    assert changed_by("--renew") == {f"n{number}/node.{kind}" for number in (1, 2, 3) for kind in ("crt", "key")}
    assert not any(name.startswith("secrets") or name == "n1/node.crt" for name in changed_by("--host n4=10.0.0.4"))
    assert "n2/node.crt" in changed_by("--host n2=10.0.0.9")
    assert settings_of("n2")["labels"] == "host=n2,zone=b"
    assert "etcd-listen" in settings_of("n4")


def test_the_follower_is_on_one_host():
    def followers():
        return {name.partition("/")[0] for name in files() if "/kvstore-archive" in name or "/archive/" in name}

    bundle(f"{THREE} --archive s3://b/p")
    for options, expected in [
        ("--host n4=10.0.0.4", {"n3"}),
        ("--archive-host n1", {"n1"}),
        ("--remove n1", {"n4"}),
        ("--archive none", set()),
    ]:
        bundle(options)
        assert followers() == expected
    assert not Path("c/n1").exists()
    bundle("--archive /mnt/backup")
    assert "--archive-host" in bundle("--remove n4", 2).stderr, "the archive would be left behind"


def test_the_encryption_key_is_never_replaced():
    Path("first").write_text("ab" * 32)
    Path("second").write_text("cd" * 32)
    bundle(f"{THREE} --archive s3://b/p --encryption-key-file first")
    assert changed_by("--encryption-key-file first") == set()
    assert "already has a key" in bundle("--encryption-key-file second", 2).stderr
    assert b"--encryption-key-file /etc/kvstore/archive/encryption-key" in files()["n3/kvstore-archive.service"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--host n4", "NAME=ADDRESS"),
        ("--host n4=", "DNS name or IP address"),
        ("--host n4=https://10.0.0.4", "NAME=ADDRESS"),
        ("--host n4=10.0.0.256", "DNS name or IP address"),
        ("--host n4=0.0.0.0", "DNS name or IP address"),
        ("--host n4=localhost", "cannot reach"),
        ("--host n4=10.0.0.1", "address 10.0.0.1"),
        ("--host n4=10.0.0.4:80", "port must be"),
        ("--host n4=10.0.0.4:2379 --etcd", "overlap"),
        ("--host n4=[fd00::4]", "IPv6"),
        ("--host n4=10.0.0.4,n5=10.0.0.5", "its own --host"),
        ("--host n4=10.0.0.4,zone", "bad label"),
        ("--host n4=10.0.0.4 --host n4=10.0.0.5", "twice"),
        ("--host N1=10.0.0.4", "name n1"),
        ("--host n1.2=10.0.0.4 --processes 2", "name n1.2"),
        ("--host ../n4=10.0.0.4", "bad host name"),
        ("--host Secrets=10.0.0.4", "another part"),
        ("--processes 0", "--processes"),
        ("--remove n1 --remove n2 --remove n3", "needs 1 to"),
        ("--archive backups", "absolute path"),
        ("--standby-of backups", "absolute path"),
        ("--standby-of s3://b --archive s3://c", "in place of --archive"),
        ("--archive gs://backups", "absolute path"),
        ("--archive /tmp/backups", "cannot keep"),
        ("--archive /var/lib/kvstore/backups", "cannot keep"),
        ("--archive /mnt/../tmp", "absolute path"),
        ("--archive s3://b --archive-host n9", "--archive-host"),
        ("--s3-endpoint https://s3.example.com", "needs --archive"),
    ],
)
def test_a_refusal_changes_nothing(options, message):
    bundle(THREE)
    before = files()
    assert message in bundle(options, 2).stderr
    assert files() == before


def test_a_missing_secret_is_not_made_again():
    bundle(THREE)
    Path("c/secrets/ca.key").rename("offline.key")
    assert changed_by("") == set()
    assert "ca.key" in bundle("--renew", 1).stderr
    Path("c/secrets/secret").unlink()
    assert "secret" in bundle("", 2).stderr
    Path("c/bundle.json").unlink()
    assert "neither empty nor a bundle" in bundle(THREE, 2).stderr


def test_the_operators_settings_reach_the_hosts():
    bundle(f"{THREE} --archive s3://b/p")
    Path("c/settings.toml").write_bytes('memory = "1GiB"\r\n[host.n2]\r\nmemory = "2GiB"\r\n'.encode("utf-16"))
    Path("c/archive/env").write_bytes(b"\xef\xbb\xbfARCHIVE_OPTIONS=--retain 30d\r\n# a comment")
    bundle()
    assert [settings_of(name)["memory"] for name in ("n1", "n2")] == ["1GiB", "2GiB"]
    assert files()["n3/archive/env"].endswith(b"\nARCHIVE_OPTIONS=--retain 30d\n")
    Path("c/archive/env").write_text("export AWS_REGION=eu-west-1\n")
    assert "line 1 is not NAME=VALUE" in bundle("", 2).stderr


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('memroy = "1GiB"', "did you mean 'memory'"),
        ('memory = "lots"', "memory:"),
        ('tls_cert = "other.crt"', "set by kvctl bundle"),
        ('[host.n9]\nmemory = "1GiB"', "no host 'n9'"),
        ("host = 1", "[host.NAME]"),
        ("memory =", "settings.toml"),
    ],
)
def test_bad_settings_are_refused(text, message):
    bundle(THREE)
    Path("c/settings.toml").write_text(text)
    assert message in bundle("", 2).stderr


def test_ipv6_hosts():
    bundle("--host a=fd00::1 --host b=[FD00:0::2]:7101 --host c=[fd00::3],zone=c --etcd")
    assert settings_of("b")["advertise"] == "[fd00::2]:7101"
    assert HostFolder.read(Path("c/b")).record.host.is_ipv6


def test_a_shell_reads_the_client_environment(tmp_path, monkeypatch):
    (folder := tmp_path / "it's $HOME").mkdir()
    monkeypatch.chdir(folder)
    bundle(THREE)
    token = subprocess.check_output(["sh", "-ec", '. c/client.env; cd /; cat "$KVCTL_TOKEN_FILE"'])
    assert token == files()["secrets/root-token"]


def test_the_parsers_accept_only_what_a_node_can_read():
    rng, accepted = random.Random(49), 0
    host_parts = [
        "n1",
        "=",
        "=",
        "10.0.0.1",
        "a.b",
        ":",
        "7001",
        ",",
        "zone",
        "[",
        "]",
        "::1",
        " ",
        "\n",
        '"',
        "é",
        "%",
    ]
    setting_parts = [
        "\n",
        "\n",
        "scrub-seconds = ",
        "audit-log = ",
        "inf",
        "1",
        '"a"',
        '"\\u007f"',
        "[",
        "]",
        "{}",
        "host",
    ]
    for _ in range(20_000):
        try:
            host = Host.parse(rng.choice(["", "n1="]) + "".join(rng.choices(host_parts, k=rng.randint(1, 6))))
            described = Bundle(id="x", hosts=(host,))
            further = parse_settings("".join(rng.choices(setting_parts, k=rng.randint(0, 3))), described)[host.name]
        except ValueError:
            continue
        accepted += 1
        assert tomllib.loads(node_toml(described, host, further)).items() >= {"name": host.name, **further}.items()
    assert accepted > 50


def test_install_refuses_an_incomplete_folder():
    bundle(THREE)
    with pytest.raises(InstallFailed, match="one host inside it"):
        HostFolder.read(Path("c"))
    for name in (
        "node.crt",
        "node.key",
        "ca.crt",
        "secret",
        "root-token",
        "credentials.json",
        "node.toml",
        "host.json",
    ):
        Path("c/n1", name).write_bytes(b"")
        with pytest.raises(InstallFailed):
            HostFolder.read(Path("c/n1"))
        bundle("--renew")


@pytest.mark.parametrize("rotated", ["cluster secret", "certificate"])
def test_only_neighbouring_steps_of_a_rotation_work_together(rotated):
    bundle(THREE)
    old, ca, secret = files(), make_ca(), b"a-new-secret-of-this-test\n"
    edits = {
        "cluster secret": [
            {"secret": text} for text in (old["secrets/secret"] + secret, secret + old["secrets/secret"], secret)
        ],
        "certificate": [{"ca.crt": old["secrets/ca.crt"] + ca.cert}, {"ca.key": ca.key}, {"ca.crt": ca.cert}],
    }
    steps = [trust_in(Path("c/n1"))]
    for edit in edits[rotated]:
        for name, data in edit.items():
            Path("c/secrets", name).write_bytes(data)
        bundle("--renew")
        steps.append(trust_in(Path("c/n1")))
    for one, other in itertools.combinations(range(4), 2):
        refusal = steps[one].refusal_of(steps[other]) or steps[other].refusal_of(steps[one])
        assert refusal == ("" if other == one + 1 else rotated)
        assert steps[other].extends(steps[one]) == (other == 1), "only the first step needs no check"


def test_a_standby_has_its_own_monitoring_credential_and_keeps_its_service():
    bundle(f"{THREE} --standby-of s3://b/p")
    assert b"kvctl standby follow --and-archive s3://b/p" in files()["n3/kvstore-archive.service"]
    assert all(b'initial-role = "standby"' in files()[f"{host}/node.toml"] for host in ("n1", "n2", "n3"))
    assert b"prometheus-" in files()["n1/credentials.json"]
    assert changed_by("") == set()
    assert "it will apply no more cuts" in bundle("--archive s3://b/p").stderr
    assert b"kvctl archive follow s3://b/p" in files()["n3/kvstore-archive.service"]


@pytest.mark.parametrize(("archive", "warns"), [("s3://b/p", False), ("s3://b/other", True), ("none", True)])
def test_a_site_that_leaves_its_archive_is_told_to_unpair(archive, warns):
    bundle(f"{THREE} --standby-of s3://b/p")
    assert ("kvctl standby unpair s3://b/p" in bundle(f"--archive {archive}").stderr) == warns


def test_a_new_bundle_uses_the_ca_that_its_directory_has():
    ca = make_ca()
    Path("c/secrets").mkdir(parents=True)
    Path("c/secrets/ca.key").write_bytes(ca.key)
    assert "ca.crt" in bundle(THREE, 1).stderr
    Path("c/secrets/ca.crt").write_bytes(make_ca().cert)
    bundle(THREE, 2)  # the key is another CA's
    Path("c/secrets/ca.crt").write_bytes(ca.cert)
    bundle(THREE)
    assert (files()["secrets/ca.key"], files()["n1/ca.crt"]) == (ca.key, ca.cert)
    node, issuer = map(x509.load_pem_x509_certificate, (files()["n1/node.crt"], ca.cert))
    node.verify_directly_issued_by(issuer)
