"""Range deletes leave an audit line."""

import asyncio
import json
import logging
from types import SimpleNamespace

from kvstore.base.errors import Code
from kvstore.operations import DeleteRange, Failure, RangeDeleted, Txn, TxnDone
from kvstore.server.metrics import Metrics
from kvstore.server.service import delete_audit
from kvstore.server.service.audit import AuditLog
from kvstore.server.service.authenticator import Caller
from kvstore.server.service.delete_audit import LINES_BURST, DeleteAudit
from tests.node.serving import running
from tests.server.service.audit_file import audit_text
from tests.server.service.secured import secured, token

CLOCK = SimpleNamespace(boot_ms=lambda: 0, wall_ms=lambda: 5)


def lines(path, *fields):
    found = map(json.loads, audit_text(path).splitlines())
    return [tuple(one[field] for field in fields) for one in found if one["event"] == "delete_range"]


def audit_to(path):
    return DeleteAudit(AuditLog(path, "n1", CLOCK, Metrics(node="n1")), CLOCK, lambda: {"shop": 1})


async def test_every_route_leaves_one_line_whichever_node_receives_it(tmp_path):
    log = tmp_path / "audit"
    async with secured(2, audit_log=log) as api, api.cluster.client(token=token("writer")) as kv:
        await api.cluster.nodes["n1"].admin.split(2, b"e/2")
        await kv.put_many({f"{prefix}/{number}": "" for prefix in "abcde" for number in range(3)})
        assert await api.status("prefix", "DELETE", "/v1/kv/default?prefix=b/") == 403
        assert await api.status("prefix", "DELETE", "/v1/kv/default?prefix=a/", node="n1") == 200
        assert await api.status("root", "DELETE", "/v1/kv/default?prefix=b/", node="n2") == 200
        assert [await kv.delete_range(prefix="c/") for _ in range(2)] == [3, 0]
        body = {"then": [{"op": "delete_range", "start": "d/", "end": "d0"}]}
        assert await api.status("admin", "POST", "/v1/txn/default", json=body) == 200
        await kv.txn([], then=[DeleteRange(0, b"e/", b"e0")], otherwise=[DeleteRange(0, b"x", b"y")])
        assert await api.status("root", "PATCH", "/v1/tokens/reader", json={"expires_seconds": 60}) == 200
    counted = [one for one in lines(log, "principal", "keyspace", "start", "end", "deleted", "address") if one[4]]
    counted.sort(key=lambda one: one[2])  # each node writes from a thread of its own
    assert counted == [
        (who, "default", f"{prefix}/", f"{prefix}0", 3, "127.0.0.1")
        for who, prefix in zip(("prefix", "root", "writer", "admin", "writer"), "abcde", strict=True)
    ]
    (update,) = [json.loads(line) for line in log.read_text().splitlines() if "PATCH" in line]
    assert (update["action"], update["name"], update["outcome"]) == ("PATCH /v1/tokens/{name}", "reader", "OK")


async def test_without_authentication_the_line_goes_to_the_nodes_log(caplog):
    caplog.set_level(logging.INFO, "kvstore.audit")
    async with running(2) as (cluster, _), cluster.client() as kv:
        await kv.put("a/1", "")
        await kv.delete_range(prefix="a/")
    assert caplog.text.count('"start": "a/", "end": "a0", "deleted": 1') == 1


def test_unknown_results_are_marked_and_keys_are_escaped(tmp_path):
    audit, delete = audit_to(log := tmp_path / "audit"), DeleteRange(0, b"\xff\n\x1b%", b"")
    txn = Txn(0, [], [DeleteRange(0, b"a", b"b")], [delete])
    audit.record(Caller(), 1, [delete], [Failure(Code.OVERLOADED, "")])
    audit.record(Caller(), 1, [delete], [Failure(Code.TIMEOUT, "", definite=False)])
    audit.record(Caller(), 1, [txn], [TxnDone(None, [])])
    audit.record(Caller(), 1, [txn], [])
    assert lines(log, "start", "deleted", "uncounted") == [
        ("%FF%0A%1B%25", 0, 1),
        ("a", 0, 1),
        ("a", 0, 1),
        ("%FF%0A%1B%25", 0, 1),
    ]


async def test_a_flood_is_merged_and_hides_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(delete_audit, "MERGE_SECONDS", 0)
    audit = audit_to(log := tmp_path / "audit")
    for who, start, end in [("ann", b"m", b"n")] * 5_000 + [("ann", b"c", b""), ("bob", b"a", b"b")]:
        audit.record(Caller(name=who), 1, [DeleteRange(0, start, end)], [RangeDeleted(2, 1, None)])
    await asyncio.sleep(0.001)
    merged = 5_001 - LINES_BURST
    assert lines(log, "principal", "start", "end", "deleted", "ranges")[LINES_BURST:] == [
        ("bob", "a", "b", 2, 1),
        ("ann", "c", "", 2 * merged, merged),
    ]
