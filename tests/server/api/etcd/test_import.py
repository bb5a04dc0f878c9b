"""`kvctl import --from-etcd`, from a real etcd."""

import http.client
import json
from contextlib import closing

import pytest

from kvstore.cli.transfer import etcd_source
from kvstore.remote.failure import CommandFailed
from tests.cli.conftest import Kvctl
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster, run_etcd

EVERYTHING = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture(scope="module")
def cluster():
    with EtcdCluster(1) as cluster:
        yield cluster


@pytest.fixture
def ctl(cluster):
    return Kvctl(",".join(cluster.endpoints))


@pytest.fixture
def source(real_etcd):
    with GrpcClient(real_etcd) as client:
        client.call("DeleteRange", **EVERYTHING)
        client.call("Txn", success=[{"request_put": {"key": b"k/%02d" % n, "value": bytes(300)}} for n in range(100)])
        yield client


def before_pages(monkeypatch, *actions):
    """Run one action before each of the next pages is read."""
    page, remaining = etcd_source.EtcdSource.page, list(actions)

    async def intercepted(*arguments):
        if remaining:
            remaining.pop(0)()
        return await page(*arguments)

    monkeypatch.setattr(etcd_source.EtcdSource, "page", intercepted)


def test_an_interrupted_copy_of_a_changing_etcd(cluster, ctl, real_etcd, source, monkeypatch):
    for lease in (-3, 4, 5):
        source.call("LeaseGrant", ID=lease, TTL=600 + lease)
    source.call("Put", key=b"k/00", lease=-3)
    source.call("Put", key=b"\xff" * 4_096, value=bytes(1_500_000), lease=4)
    source.call("DeleteRange", key=b"k/50")
    expected = source.call("Range", **EVERYTHING)
    revision = expected.header.revision

    def write():
        source.call("DeleteRange", key=b"k/7", range_end=b"k/8")
        source.call("Put", key=b"k/99", value=b"later")
        source.call("Put", key=b"new")

    def fail():
        raise CommandFailed("UNREACHABLE", "outage")

    before_pages(monkeypatch, write, fail, write, write)
    command = ("import", "--from-etcd", real_etcd)
    assert "continue with --resume" in ctl.error(*command, exit_code=1)
    assert "already has keys" in ctl.error(*command, exit_code=1)
    assert "no import from" in ctl.error(*command, "--resume", "--prefix", "k", exit_code=1)
    assert f"STALE: etcd has changed since revision {revision}" in ctl.error(*command, "--resume", exit_code=1)
    assert [row["name"] for row in ctl.json("keyspaces") if row.get("restoring")] == ["etcd"]
    done = ctl.json(*command, "--resume", "--allow-stale")
    assert (done["imported"], done["leases"], done["revision"]) == (100, 3, revision)
    assert done["source_revision"] > revision
    assert "already complete" in ctl.error(*command, "--resume", exit_code=1)
    with GrpcClient(cluster.etcd_address("n1")) as copy, copy.stream("Watch") as watch:
        infos = [copy.call("LeaseTimeToLive", ID=lease, keys=True) for lease in (-3, 5)]
        assert [(one.grantedTTL, one.keys) for one in infos] == [(597, [b"k/00"]), (605, [])]
        assert copy.call("LeaseRevoke", ID=-3).header.revision == revision + 1
        assert copy.call("Range", revision=revision, **EVERYTHING).kvs == expected.kvs
        with pytest.raises(Refused, match="compacted"):
            copy.call("Range", key=b"k/00", revision=revision - 1)
        watch.send(create_request={"start_revision": revision + 1, **EVERYTHING})
        assert watch.receive().created
        assert watch.receive().events[0].kv.key == b"k/00"


def test_a_prefix_with_oversized_pages_and_a_lease_that_ends(cluster, ctl, real_etcd, source, monkeypatch):
    lease = source.call("LeaseGrant", TTL=600).ID
    source.call("Put", key=b"k/15", lease=lease)
    monkeypatch.setattr(etcd_source, "RESPONSE_BYTES_MAX", 3_000)
    before_pages(monkeypatch, lambda: source.call("LeaseRevoke", ID=lease))
    done = ctl.json("import", "--from-etcd", real_etcd, "--prefix", "k/1", "--keyspace", "part", "--allow-stale")
    assert (done["imported"], done["leases"]) == (10, 1)
    with cluster.sync_client(keyspace="part") as client, client.watch(prefix="k/") as events:
        assert client.get("k/15") is None or next(iter(events)).key == b"k/15"
        assert client.count() == 9


@pytest.mark.parametrize("change", ["put", "delete", "elsewhere"])
def test_only_a_change_within_the_prefix_makes_its_copy_stale(ctl, real_etcd, source, monkeypatch, change):
    for key in (b"p/1", b"p/2"):
        source.call("Put", key=key)
    method, key = "DeleteRange" if change == "delete" else "Put", b"q" if change == "elsewhere" else b"p/2"
    before_pages(monkeypatch, lambda: source.call(method, key=key))
    result = ctl("import", "--from-etcd", real_etcd, "--prefix", "p/", "--keyspace", change, exit_code=None)
    assert (result.exit_code, "STALE" in result.stderr) == ((0, False) if change == "elsewhere" else (1, True))


def test_errors_name_their_cause(ctl, real_etcd, source, monkeypatch):
    command = ("import", "--from-etcd", real_etcd, "--keyspace", "failing", "--prefix", "x")
    before_pages(monkeypatch, lambda: source.call("Compact", revision=source.call("Put", key=b"y").header.revision))
    assert "COMPACTED: etcd compacted revision" in ctl.error(*command, exit_code=1)
    source.call("Put", key=b"x" * 4_097)
    assert "has 4,097 bytes" in ctl.error(*command, exit_code=1)
    source.call("DeleteRange", key=b"x" * 4_097)
    source.call("Put", key=b"x")
    monkeypatch.setattr("kvstore.cli.transfer.etcd_import._batches", lambda keys: [])
    assert "MISMATCH" in ctl.error(*command, exit_code=1)
    monkeypatch.setenv("KVCTL_ETCD_PASSWORD", "secret")
    assert "leave out --etcd-user" in ctl.error(*command, "--etcd-user", "ann", exit_code=1)


@pytest.mark.usefixtures("real_etcd")
def test_a_source_with_a_password_and_a_token_that_expires(ctl, tmp_path, monkeypatch):
    with run_etcd(tmp_path) as address, closing(http.client.HTTPConnection(address)) as connection:
        for route, body in {
            "kv/put": {"key": "YQ=="},
            "auth/user/add": {"name": "root", "password": "secret", "options": {}},
            "auth/user/grant": {"user": "root", "role": "root"},
            "auth/enable": {},
        }.items():
            connection.request("POST", f"/v3/{route}", json.dumps(body))
            assert "header" in json.load(connection.getresponse())
        page = etcd_source.EtcdSource.page

        def with_unknown_token(source, *arguments):
            source._token = "expired.1"
            return page(source, *arguments)

        monkeypatch.setattr(etcd_source.EtcdSource, "page", with_unknown_token)
        (password := tmp_path / "password").write_bytes(b"secret\r\n")
        command = ("import", "--from-etcd", address, "--keyspace", "private")
        assert "pass --etcd-user" in ctl.error(*command, exit_code=1)
        assert ctl.json(*command, "--etcd-user", "root", "--etcd-password-file", str(password))["imported"] == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "Missing argument"),
        ("- --resume", "needs --from-etcd"),
        ("- --allow-stale", "needs --from-etcd"),
        ("--allow-partial --from-etcd {}", "cannot be combined"),
        ("file --from-etcd {}", "cannot be combined"),
        ("--from-etcd http://ann:secret@{}", "without a user"),
        ("--from-etcd {} --etcd-user ann", "needs a password"),
    ],
)
def test_usage_errors(cluster, ctl, arguments, message):
    assert message in ctl("import", *arguments.format(cluster.etcd_address("n1")).split(), exit_code=2).stderr
