"""Sends the same random requests to etcd 3.5 and to a three-node cluster, and compares the whole responses.

`normalize`, `without_rewrites`, `Watches` and `Comparison.call` state each tolerated difference:

- Cluster and member ids, the Raft term, the order of leases and their keys, and a lease's remaining TTL.
- A gateway error's `error` field and the HTTP status for code 9, which vary among builds of etcd.
- How watch events are grouped into responses, and the header revision when a compacted watch is cancelled.
- A serializable read on a lagging follower, until it is retried.
- A Txn that both puts and deletes a key, which yields only the net event.

The requests avoid negative revisions in watches and Txns, reusing a compacted watch's id, progress requests that etcd
leaves unanswered, and `ignore_value` or `ignore_lease` after a delete, which can crash etcd.
"""

import collections
import contextlib
import json
import os
import re
import shutil
import subprocess
import time

import pytest

from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused, to_json
from tests.server.api.etcd.random_requests import NO_DELETE, WATCH_AHEAD_MAX, RandomRequests
from tests.server.api.etcd.servers import EtcdCluster, run_etcd


def has_reference():
    """Releases before 3.5.16 lose the deletions at the revision of a compaction."""
    if not shutil.which("etcd"):
        return False
    found = re.search(rb"Version: 3\.5\.(\d+)", subprocess.check_output(["etcd", "--version"]))
    return found is not None and int(found[1]) >= 16


pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not has_reference(), reason="etcd 3.5.16 or a later 3.5 is not installed"),
]

SEEDS = [int(seed) for seed in os.environ.get("KVSTORE_ETCD_SEEDS", "1 2 3").split()]
ROUNDS = 10
REQUESTS_PER_ROUND = 60
CATCH_UP_SECONDS = 20
UNKNOWN_WATCH = 99


def normalize(value):
    if isinstance(value, list):
        return [normalize(item) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: normalize(item) for name, item in value.items()}
    for name in fields.keys() & {"cluster_id", "member_id", "raft_term"}:  # these identify the server
        fields[name] = "nonzero"
    for name in fields.keys() & {"keys", "leases"}:  # etcd lists these in the order of a Go map
        fields[name].sort(key=str)
    if "grantedTTL" in fields and 0 <= int(fields["grantedTTL"]) - int(fields.get("TTL", 0)) < 600:
        fields["TTL"] = "most of the granted time"
    if "message" in fields and fields.get("error") == fields["message"]:  # some builds of etcd 3.5 omit the copy
        del fields["error"]
    if fields.get("status") == 412:  # FAILED_PRECONDITION is 412 or 400, by the build's version of grpc-gateway
        fields["status"] = 400
    if "compact_revision" in fields:  # etcd leaves the revision out of this header
        fields["header"].pop("revision", None)
    return fields


def without_rewrites(transcript, all_events):
    """If a Txn both puts and deletes a key, etcd reports each step, and kvstore only the net change."""

    def write(event):
        return event["kv"]["key"], event["kv"]["mod_revision"]

    steps = collections.Counter(write(event) for event in all_events if "kv" in event)
    return {
        watch: [entry for entry in entries if "kv" not in entry or steps[write(entry)] < 2]
        for watch, entries in transcript.items()
    }


class Server:
    def __init__(self, address, stack):
        self.address = address
        self.grpc = stack.enter_context(GrpcClient(address))
        self.gateway = stack.enter_context(GatewayClient(address))

    def call(self, transport, method, fields):
        if transport == "gateway":
            with self.gateway.post(method, **fields) as response:
                return normalize({"status": response.status, **json.load(response)})
        try:
            return normalize(to_json(self.grpc.call(method, **fields)))
        except Refused as error:
            return {"code": error.code, "message": error.message}


class Watches:
    """The watches of one stream. A server may group revisions into responses, and interleave watches, as it likes."""

    def __init__(self, server, transport, requests, stack):
        self.transcript = collections.defaultdict(list)
        self.active = {}
        self.seen = collections.Counter()  # the last revision of each watch
        self.stream = stack.enter_context(server.grpc.stream("Watch")) if transport == "grpc" else None
        for request in requests:
            if self.stream:
                self.stream.send(create_request=request)
            else:
                client = stack.enter_context(GatewayClient(server.address))
                self.lines = stack.enter_context(client.post("Watch", create_request=request))
            while not (response := self.receive()).get("created"):
                pass
            if not response.get("canceled"):
                self.active[int(response.get("watch_id", 0))] = request

    def receive(self):
        response = to_json(self.stream.receive()) if self.stream else json.loads(self.lines.readline())["result"]
        watch = int(response.get("watch_id", 0))
        if events := response.get("events"):
            revisions = [int(event["kv"]["mod_revision"]) for event in events]
            assert self.seen[watch] < revisions[0], "a revision was repeated or split"
            assert revisions[-1] <= int(response["header"]["revision"])
            assert response.keys() <= {"header", "watch_id", "events"}
            self.seen[watch] = revisions[-1]
            self.transcript[watch] += events
        else:
            self.transcript[watch].append(normalize(response))
            if response.get("canceled"):
                self.active.pop(watch, None)
        return response

    def catch_up(self, revision):
        """Every watched range had a deletion at `revision`, and a put just before it."""
        for watch, request in list(self.active.items()):
            last = revision - (NO_DELETE in request.get("filters", ()))
            while watch in self.active and self.seen[watch] < last:
                self.receive()

    def request_progress(self):
        """etcd does not answer on a stream that has no watch, or has had a compacted one."""
        compacted = any("compact_revision" in entry for entries in self.transcript.values() for entry in entries)
        if self.stream and self.active and not compacted:
            self.stream.send(progress_request={})
            while self.receive().get("watch_id") != "-1":
                pass

    def cancel(self, watches):
        if self.stream:
            for watch in (UNKNOWN_WATCH, *watches):
                self.stream.send(cancel_request={"watch_id": watch})
            while self.active.keys() & watches:
                self.receive()

    def finish(self):
        self.cancel(list(self.active))
        return dict(self.transcript)


class Comparison:
    def __init__(self, seed, reference, nodes):
        self.requests = RandomRequests(seed)
        self.reference, self.nodes = reference, nodes
        self.all_events = []  # from etcd
        self.outcomes = collections.Counter()

    def route(self):
        return self.requests.pick(*self.nodes), self.requests.pick("grpc", "grpc", "gateway")

    def check(self, actual, expected, *request):
        assert actual == expected, f"at revision {self.requests.revision}: {request}"

    def call(self, method, fields):
        node, transport = self.route()
        expected = self.reference.call(transport, method, fields)
        actual = node.call(transport, method, fields)
        if is_serializable(method, fields):  # a follower may lag, unlike the only member of an etcd cluster
            deadline = time.monotonic() + CATCH_UP_SECONDS
            while actual != expected and time.monotonic() < deadline:
                time.sleep(0.005)
                actual = node.call(transport, method, fields)
        self.check(actual, expected, transport, method, fields)
        self.outcomes[expected.get("message", method)] += 1
        if "header" in expected:
            self.requests.revision = int(expected["header"]["revision"])
            if method == "Compact":
                self.requests.compacted = fields["revision"]

    def round(self):
        """Watches catch up before a compaction or a cancellation, whose effect would otherwise depend on timing."""
        streams = []
        with contextlib.ExitStack() as stack:
            everything = Watches(self.reference, "grpc", [{"key": b"\0", "range_end": b"\0"}], stack)
            for number in range(REQUESTS_PER_ROUND):
                if number == REQUESTS_PER_ROUND // 2:
                    self.compact(everything, streams)
                    for _, _, pair in streams:
                        cancelled = [watch for watch in pair[1].active if self.requests.chance(0.3)]
                        for stream in pair:
                            stream.cancel(cancelled)
                self.call(*self.requests.request())
                if self.requests.chance(0.05):
                    node, transport = self.route()
                    watches = list(self.requests.watches(3 if transport == "grpc" else 1))
                    pair = [Watches(server, transport, watches, stack) for server in (node, self.reference)]
                    streams.append((transport, watches, pair))
            self.compact(everything, streams)
            self.all_events += everything.finish()[0]
            for transport, watches, pair in streams:
                actual, expected = (without_rewrites(stream.finish(), self.all_events) for stream in pair)
                self.check(actual, expected, transport, "Watch", watches)
                self.outcomes["Watch"] += sum(map(len, expected.values()))

    def compact(self, everything, streams):
        self.mark_end({b"\0"} | {watch["key"] for _, watches, _ in streams for watch in watches if watch["key"]})
        for stream in (everything, *(stream for _, _, pair in streams for stream in pair)):
            stream.catch_up(self.requests.revision)
            stream.request_progress()
        self.call("Compact", self.requests.compact())

    def mark_end(self, keys):
        """Give every watch a known last event, so that nothing has to wait for silence."""
        for operation in ["request_put"] * WATCH_AHEAD_MAX + ["request_delete_range"]:
            self.call("Txn", {"success": [{operation: {"key": key}} for key in sorted(keys)]})


def is_serializable(method, fields):
    if method == "Txn":
        operations = fields["success"] + fields.get("failure", [])
        return all(operation.get("request_range", {}).get("serializable") for operation in operations)
    return fields.get("serializable", False)


@pytest.mark.parametrize("seed", SEEDS)
def test_responses_equal_those_of_etcd(seed, tmp_path):
    with run_etcd(tmp_path) as address, EtcdCluster() as cluster, contextlib.ExitStack() as stack:
        nodes = [Server(cluster.etcd_address(name), stack) for name in sorted(cluster.nodes)]
        comparison = Comparison(seed, Server(address, stack), nodes)
        for _ in range(ROUNDS):
            comparison.round()
    outcomes = comparison.outcomes
    assert min(outcomes[method] for method in ("Range", "Put", "Txn", "Watch")) > 50, outcomes
    assert sum(outcome.startswith("etcdserver:") for outcome in outcomes) >= 8, outcomes
