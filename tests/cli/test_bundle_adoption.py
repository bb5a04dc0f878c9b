"""kvctl bundle --adopt, with a stand-in for the cluster's answers. tests/deploy/test_adoption.py has real clusters."""

import random
import shutil
import tomllib
from pathlib import Path

import pytest

from kvstore.cli.deploy.host_copy import HostCopy
from kvstore.cli.deploy.host_folder import HostFolder
from kvstore.remote.rest import Rest
from kvstore.server.meta.policy import derive_secrets
from kvstore.server.transport.certificates import make_ca, make_node
from tests.cli.bundles import bundle, changed_by, files, offline, settings_of  # noqa: F401 - a fixture

HOSTS = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}
THREE = " ".join(f"--host {name}={address},zone={name}" for name, address in HOSTS.items())
ADOPT = "--adopt old/n1 old/n2 old/n3"
TOKEN = "the-root-token-of-this-test"


def member(name, address, state="alive"):
    return {"name": name, "address": address, "state": state}


@pytest.fixture(autouse=True)
def members(monkeypatch):
    rows = [member(name, f"{address}:7001") for name, address in HOSTS.items()]

    async def get(_, path, kind):
        return {"/v1/members": rows, "/v1/routes": {"nodes": []}}[path]

    monkeypatch.setattr(Rest, "get", get)
    return rows


def by_hand(settings="", **contents):
    for name, address in HOSTS.items():
        Path("old", name).mkdir(parents=True)
        Path("old", name, "node.toml").write_text(f'name = "{name}"\nlisten = "{address}:7001"\n{settings}\n')
        for file, text in contents.items():
            Path("old", name, file).write_text(text)


def by_hand_with_tls(names=lambda name, address: [address]):
    by_hand(
        'tls-ca = "/etc/ssl/ca.crt"\ntls-cert = "/etc/kvstore/tls/own.crt"\ntls-key = "/etc/kvstore/tls/own.key"\n'
        'root-token-file = "/run/credentials/kvstore.service/token"',
        token=TOKEN,
    )
    ca = make_ca()
    for name, address in HOSTS.items():
        Path("old", name, "ca.crt").write_bytes(ca.cert)
        Path("old", name, "tls").mkdir()
        make_node(ca, name, names(name, address)).write(Path("old", name, "tls"), "own")
    return ca


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--etcd --processes 2 --extra-name lb.example.com --archive /mnt/backup",
        "--standby-of s3://b/p --s3-endpoint https://example.com --s3-credentials-file key --encryption-key-file key",
    ],
)
def test_a_lost_bundle_is_rebuilt_except_for_what_no_host_has(options, members):
    Path("key").write_text("ab" * 32)
    bundle(f"{THREE} {options}")
    Path("c/settings.toml").write_text('log-format = "json"\n[host.n2]\nmemory = "2GiB"\n')
    bundle()
    if "--processes" in options:
        members += [member(f"{name}.2", f"{address}:7002") for name, address in HOSTS.items()]
    lost = files()
    Path("c").rename("old")
    assert "the CA's key" in bundle(ADOPT).stderr
    rebuilt = files()
    different = {name for name in lost | rebuilt if lost.get(name) != rebuilt.get(name)}
    monitoring = {"secrets/prometheus-token", "prometheus/token", *(f"{name}/credentials.json" for name in HOSTS)}
    assert different - {"archive/env"} == {"secrets/ca.key", "settings.toml", *monitoring}
    assert changed_by("") == set()
    assert "rotate the CA" in bundle("--host n4=10.0.0.4", 1).stderr

    for name in ("ca.key", "prometheus-token"):
        shutil.copy(f"old/secrets/{name}", "c/secrets")
    bundle()
    assert all(files(f"c/{name}") == files(f"old/{name}") for name in HOSTS)


@pytest.mark.parametrize(
    ("settings", "contents", "modes"),
    [
        ("insecure = true", {}, {"secret-mode", "tls-mode", "auth-mode"}),
        ("", {"secret": TOKEN}, {"tls-mode", "auth-mode"}),
        ('root-token-file = "/etc/kvstore/token"', {"token": TOKEN}, {"tls-mode"}),
    ],
)
def test_a_missing_protection_starts_by_accepting(settings, contents, modes):
    by_hand(settings, **contents)
    consent = "--endpoints http://10.0.0.1:7001" if "token" in contents else ""
    if consent:
        assert consent in bundle(ADOPT, exit_code=2).stderr
    assert "runs without" in bundle(f"{ADOPT} {consent}").stderr
    assert tomllib.loads(Path("c/settings.toml").read_text()).keys() == {*modes, "host"}
    assert {settings_of("n2")[mode] for mode in modes} == {"accept"}
    config = HostFolder.read(Path("c/n2")).settings.config
    assert (config.listen, config.insecure) == ("10.0.0.2:7001", True)

    for mode, is_insecure in ("send", True), ("require", False):
        Path("c/settings.toml").write_text(f'tls-mode = "{mode}"')
        bundle()
        assert HostFolder.read(Path("c/n2")).settings.config.insecure is is_insecure


def test_certificates_and_the_secret_from_a_token_are_kept():
    ca = by_hand_with_tls(lambda name, address: [address, f"{name}.example.com", "lb.example.com", "*.example.org"])
    assert "runs without" not in bundle(ADOPT).stderr
    assert files()["n1/node.key"] == files("old")["n1/tls/own.key"]
    assert HostFolder.read(Path("c/n1")).settings.config.cluster_secrets == derive_secrets([TOKEN])
    Path("c/secrets/ca.key").write_bytes(ca.key)
    assert "will not connect to n1 as n1.example.com, *.example.org;" in bundle("--renew").stderr


def test_the_follower_of_0_4_keeps_its_files_and_options():
    by_hand(secret=TOKEN)
    Path("old/n1/archive").mkdir()
    Path("old/n1/archive/key").write_text("ab" * 32)
    Path("old/n1/archive/env").write_text(
        'KVCTL_ENDPOINTS=10.0.0.1:7001\nARCHIVE_URL="s3://b/p/"\n'
        "ARCHIVE_OPTIONS=--s3-instance-role "
        "--encryption-key-file /run/credentials/kvstore-archive.service/archive_key\n"
    )
    result = bundle(ADOPT)
    assert "no credentials" not in result.stderr
    assert result.stdout.index("install n3") < result.stdout.index("install n1")
    assert b"archive follow s3://b/p " in files()["n1/kvstore-archive.service"]
    assert files()["n1/archive/key"] == b"ab" * 32
    assert (
        files()["archive/env"] == b"ARCHIVE_OPTIONS=--s3-instance-role --encryption-key-file /etc/kvstore/archive/key\n"
    )


def test_only_a_member_that_is_down_may_lack_a_copy(members):
    by_hand(secret=TOKEN)
    assert "no copy describes n3 at 10.0.0.3:7001" in bundle("--adopt old/n1 old/n2", 2).stderr
    members[2]["state"] = "dead"
    assert "n3 is down" in bundle("--adopt old/n1 old/n2").stderr
    assert not Path("c/n3").exists()


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("n2/token", "another-root-token", "differ in their root token"),
        ("n2/secret", "another-cluster-secret", "differ in their cluster secret"),
        ("n2/ca.crt", make_ca().cert.decode(), "differ in their CA"),
        ("n2/ca.crt", None, "tls-ca is /etc/ssl/ca.crt: copy that file"),
        ("n2/node.toml", None, "not a copy"),
        ("n2/node.toml", 'name = "n2"\nlisten = "10.0.0.9:7001"\ninsecure = true', "no such member"),
        ("n2/node.toml", 'name = "n2"\nlisten = "10.0.0.2:7001"\ninsecure = true\nprocesses = 2', "their processes"),
        ("n2/host.json", "{}", "old/n2"),
    ],
    ids=lambda value: str(value)[:14],
)
def test_a_refusal_writes_nothing(name, text, message):
    by_hand_with_tls()
    Path("old", name).unlink() if text is None else Path("old", name).write_text(text)
    assert message in bundle(f"{ADOPT} --endpoints http://10.0.0.1:7001", 2).stderr
    assert not Path("c").exists()


def test_a_bundle_is_never_replaced():
    by_hand(secret=TOKEN)
    bundle(THREE)
    before = files()
    assert "a bundle already" in bundle(ADOPT, 2).stderr
    assert "only --adopt" in bundle("old/n1", 2).stderr
    assert files() == before


def test_a_damaged_copy_is_read_or_refused():
    bundle(f"{THREE} --archive s3://b/p")
    rng, original, refused = random.Random(82), files("c/n3"), 0
    for _ in range(300):
        name = rng.choice(["node.toml", "host.json", "archive/env"])
        data = bytearray(original[name])
        start = rng.randrange(len(data))
        data[start : start + rng.randint(0, 9)] = rng.choice([b"", b'"', b"'", b"\n", b"=", b"\xff", b"\0", b"../"])
        Path("c/n3", name).write_bytes(data)
        try:
            HostCopy.read(Path("c/n3"))
        except ValueError:
            refused += 1
        Path("c/n3", name).write_bytes(original[name])
    assert 0 < refused < 300
