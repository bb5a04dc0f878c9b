"""/metrics on the etcd port: its values, its likeness to etcd's, its access rule, and alerts on it."""

import asyncio
import http.client
import json
import math
import ssl
from contextlib import closing, suppress

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.server.api.etcd import endpoint
from kvstore.server.state import etcd_reads
from kvstore.server.transport.certificates import make_client
from kvstore.testing.polling import eventually
from tests.deploy.prometheus import Prometheus, prometheus_missing
from tests.server.api.etcd import tenants
from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused
from tests.server.api.etcd.range_reads import chunks_of
from tests.server.api.etcd.servers import EtcdCluster
from tests.server.api.etcd.tenants import CA, ROOT, administer, create, write_files

pytestmark = pytest.mark.slow
cluster = tenants.cluster
SIZE, QUOTA = "etcd_mvcc_db_total_size_in_bytes", "etcd_server_quota_backend_bytes"


def get(address, token="", query="", tls=None, **headers):
    kind, options = (http.client.HTTPSConnection, {"context": tls}) if tls else (http.client.HTTPConnection, {})
    with closing(kind(address, timeout=60, **options)) as connection:
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        connection.request("GET", f"/metrics{query}", headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


class Scrape:
    def __init__(self, *arguments, **options):
        status, text = get(*arguments, **options)
        assert status == 200, text
        self.families = list(text_string_to_metric_families(text))

    def samples(self, name):
        return [one for family in self.families for one in family.samples if one.name == name]

    def __call__(self, name, **labels):
        """The sum of the series that have these labels."""
        return sum(one.value for one in self.samples(name) if labels.items() <= one.labels.items())

    def shapes(self):
        """By sample name: the type, the label names and the bucket bounds."""
        found = {}
        for family in self.families:
            for one in family.samples:
                found.setdefault(one.name, set()).add((family.type, *sorted(one.labels), one.labels.get("le")))
        return found


def test_values_follow_the_operations(cluster, monkeypatch):
    monkeypatch.setattr(etcd_reads, "COUNT_KEYS", 2)  # so that the keys are counted in parts
    address = cluster.etcd_address("n1", "red")
    with GrpcClient(address, metadata=[("token", ROOT)]) as client:
        client.call("Status")
        before = Scrape(address, ROOT)
        for number in range(5):
            client.call("Put", key=b"%d" % number, value=bytes(1_000))
        steps = [{"request_put": {"key": b"t"}}, {"request_delete_range": {"key": b"0"}}]
        client.call("Txn", success=[*steps, {"request_range": {"key": b"none"}}], failure=steps)
        revision = client.call("DeleteRange", key=b"1").header.revision
        client.call("Compact", revision=revision - 1)
        client.call("Range", key=b"2")
        chunks_of(client, key=b"3")
        with pytest.raises(Refused):
            client.call("Range", key=b"2", revision=1 << 60)
        with GatewayClient(address) as anonymous, pytest.raises(Refused):
            anonymous.call("Put", key=b"a")
        with client.stream("Watch") as watch:
            for key in (b"a", b"b"):
                watch.send(create_request={"key": key})
                watch.receive()
            eventually(lambda: Scrape(address, ROOT)("etcd_debugging_mvcc_keys_total") == 4)
            eventually(lambda: Scrape(address, ROOT)("etcd_debugging_mvcc_compact_revision") == revision - 1)
            eventually(lambda: Scrape(address, ROOT)("etcd_debugging_mvcc_watcher_total") == 2)
            now = Scrape(address, ROOT)
        status = client.call("Status")

    def added(name, **labels):
        return now(name, **labels) - before(name, **labels)

    assert [added(f"etcd_mvcc_{name}_total") for name in ("put", "delete", "range", "txn")] == [6, 2, 3, 1]
    assert added("grpc_server_started_total", grpc_method="Put", grpc_service="etcdserverpb.KV") == 6
    assert added("grpc_server_handled_total", grpc_method="Put", grpc_code="InvalidArgument") == 1
    assert added("grpc_server_handled_total", grpc_method="Range", grpc_code="OutOfRange") == 1
    assert added("grpc_server_handled_total", grpc_method="RangeStream", grpc_type="server_stream") == 1
    assert added("grpc_server_handling_seconds_count", grpc_method="Put", grpc_type="unary") == 5
    assert now("grpc_server_started_total") - now("grpc_server_handled_total") == 1
    assert now("etcd_debugging_mvcc_watch_stream_total") == 1
    assert 5_000 < added("etcd_network_client_grpc_received_bytes_total") < 5_500
    assert 2_000 < added("etcd_network_client_grpc_sent_bytes_total") < 3_000
    assert added("etcd_server_proposals_committed_total") >= 8 <= added("etcd_server_proposals_applied_total")
    assert added("etcd_disk_wal_fsync_duration_seconds_count") > 0
    assert now("etcd_server_proposals_pending") == added("etcd_server_proposals_failed_total") == 0
    assert now("etcd_debugging_mvcc_current_revision") == revision
    assert now("etcd_server_id", server_id=f"{status.header.member_id:x}") == 1
    assert now(QUOTA) == math.inf and now(SIZE) > 3_000
    eventually(lambda: Scrape(address, ROOT)("grpc_server_handled_total", grpc_code="Canceled") == 1)
    eventually(lambda: Scrape(address, ROOT)("etcd_debugging_mvcc_watcher_total") == 0)


def test_the_size_meets_the_quota_when_writes_are_refused(cluster):
    address = cluster.etcd_address("n1")
    administer(cluster, "PUT", "keyspaces/small", {"kind": "etcd"})
    administer(cluster, "PATCH", "keyspaces/small", {"quota_bytes": 50_000})
    token = create(cluster, "small")
    with GrpcClient(address, metadata=[("token", token)]) as client:
        eventually(lambda: get(address, ROOT, "?keyspace=small")[0] == 200)
        now = Scrape(address, ROOT, "?keyspace=small")
        assert now(SIZE) < now(QUOTA) == 50_000
        client.call("Put", key=b"a", value=bytes(60_000))
        eventually(lambda: Scrape(address, ROOT, "?keyspace=small")(SIZE) >= 50_000)
        with pytest.raises(Refused, match="space exceeded"):
            client.call("Put", key=b"b")


def test_only_monitors_read_it_and_keyspaces_are_counted_apart(cluster, tmp_path):
    shared, blue = cluster.etcd_address("n2"), cluster.etcd_address("n2", "blue")
    tenant, monitor = create(cluster, "blue", access="admin"), create(cluster, role="monitor")
    with GrpcClient(shared, metadata=[("token", tenant)]) as client:
        client.call("Put", key=b"a")
    for address in (shared, blue):
        assert [get(address, token)[0] for token in ("", "wrong", tenant, monitor)] == [401, 401, 403, 200]
    assert {get(shared, tenant, f"?keyspace={name}")[0] for name in ("blue", "red", "missing")} == {403}
    assert {get(shared, monitor, f"?keyspace={name}")[0] for name in ("default", "missing")} == {404}
    assert get(blue, monitor, "?keyspace=red")[0] == 404
    assert get(blue, monitor, Origin="https://other.example")[0] == 403
    assert get(blue, "", Host="rebound.example", **{"Sec-Fetch-Site": "same-origin"})[0] == 401
    assert get(blue, monitor, Host="etcd.example")[0] == 200
    scrapes = Scrape(shared, monitor), Scrape(shared, monitor, "?keyspace=blue"), Scrape(blue, monitor)
    assert [one("etcd_mvcc_put_total") for one in scrapes] == [0, 1, 1]

    create(cluster, name="prometheus", role="monitor", certificate=True)
    pair = make_client(CA, "prometheus")
    tls = ssl.create_default_context(cadata=CA.cert.decode())
    tls.load_cert_chain(*write_files(tmp_path, cert=pair.cert, key=pair.key).values())
    assert Scrape(blue, tls=tls)("etcd_mvcc_put_total") == 1


def test_names_types_labels_and_buckets_are_those_of_etcd(etcd_cluster, real_etcd):
    shapes, methods = [], []
    for address in (etcd_cluster.etcd_address("n1"), real_etcd):
        with GrpcClient(address) as client:
            client.call("Range", key=b"a")
        scrape = Scrape(address)
        shapes.append(scrape.shapes())
        methods.append({tuple(sorted(one.labels.items())) for one in scrape.samples("grpc_server_started_total")})
    ours, theirs = shapes
    # One etcd member has no peers, and times its RPCs only on request.
    compared = [name for name in ours if not name.startswith(("etcd_network_peer_", "grpc_server_handling_"))]
    assert len(compared) > 35
    assert {name: ours[name] for name in compared} == {name: theirs.get(name) for name in compared}
    served = {one for one in methods[0] if dict(one)["grpc_method"] in ("Put", "Watch", "Snapshot", "LeaseKeepAlive")}
    assert len(served) == 5 and served <= methods[1]


ALERTS = {
    "NoLeader": "etcd_server_has_leader < 1",
    "FailedWrites": "etcd_server_proposals_failed_total > 0",
    "FailedCalls": 'sum by (instance) (grpc_server_handled_total{grpc_code=~"Unavailable|Internal|Unknown"}) > 0',
    "NearQuota": f"{SIZE} / {QUOTA} > 0.95",
    "Growing": f"predict_linear({SIZE}[1m], 14400) > {QUOTA}",
    "Fragmented": f"etcd_mvcc_db_total_size_in_use_in_bytes / {SIZE} < 0.5",
}
TIMINGS = ("grpc_server_handling", "etcd_disk_wal_fsync_duration", "etcd_network_peer_round_trip_time")


@pytest.mark.skipif(bool(prometheus_missing()), reason="prometheus is not installed")
def test_alerts_are_quiet_until_quorum_is_lost(tmp_path, monkeypatch):
    rules = json.dumps({"groups": [{"name": "etcd", "rules": [{"alert": k, "expr": v} for k, v in ALERTS.items()]}]})

    async def scenario(cluster, client):
        address = cluster.etcd_address("n1")
        async with Prometheus(tmp_path, {"n1": address}, rules) as prometheus:
            await prometheus.wait_samples("etcd_server_has_leader == 1")
            await prometheus.wait_samples("count(etcd_network_peer_sent_bytes_total > 0) == 2")
            await prometheus.wait_samples("etcd_server_leader_changes_seen_total > 0")
            for name in TIMINGS:
                await prometheus.wait_samples(f"histogram_quantile(0.99, {name}_seconds_bucket) > 0")
            await prometheus.wait_quiet(*ALERTS)
            cluster.kill("n2")
            cluster.kill("n3")
            monkeypatch.setattr(endpoint, "REQUEST_TIMEOUT_MS", 300)
            with suppress(Refused):
                client.call("Put", key=b"lost")
            for alert in ("NoLeader", "FailedCalls", "FailedWrites"):
                await prometheus.wait_firing(alert, "n1")
        now = Scrape(address)
        assert (now("etcd_server_proposals_failed_total"), now("etcd_server_is_leader")) == (1, 0)
        assert now("etcd_debugging_mvcc_keys_total") >= 1

    with EtcdCluster() as cluster, GrpcClient(cluster.etcd_address("n1")) as client:
        client.call("Put", key=b"a")
        addresses = [cluster.etcd_address(name) for name in cluster.nodes]
        eventually(lambda: all(Scrape(one)("etcd_debugging_mvcc_keys_total") == 1 for one in addresses))
        eventually(lambda: sum(Scrape(one)("etcd_server_is_leader") for one in addresses) == 1)
        asyncio.run(scenario(cluster, client))
