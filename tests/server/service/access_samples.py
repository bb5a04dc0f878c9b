"""A sample of every route and operation, and who may send it. Keys under a/ are those of the `prefix` credential."""

from kvstore import operations as ops
from kvstore.base.position import Position
from kvstore.operations import etcd, leases, past, snapshots, two_phase
from kvstore.operations.imports import Import, ImportStep, TimedImport
from kvstore.operations.standby import StandbyWrite
from kvstore.operations.turns import TakeTurn
from tests.server.service.secured import CREDENTIALS

ADMINS = {"root", "admin"}
OWNERS = ADMINS | {"owner"}
WRITERS = OWNERS | {"writer"}
READERS = WRITERS | {"reader"}
KNOWN = {"root", *CREDENTIALS}
EVERYONE = KNOWN | {"", "unknown"}
MONITORED = ("status", "members", "members/{name}/drain", "shards", "operators", "settings", "events", "archives")
MONITORED += ("hosts/{name}/drain", "time", "verdict", "standby", "requirements")
ALLOWED = {  # any other route is for admins
    **{f"GET /{path}": EVERYONE for path in ("", "healthz", "readyz")},
    **{f"GET /v1/{path}": KNOWN for path in ("stream", "routes", "keyspaces", "whoami", "limits", "ancestors")},
    **{f"GET /v1/{path}": ADMINS | {"monitor"} for path in MONITORED},
    "GET /metrics": ADMINS | {"monitor"},
    "GET /openapi.json": KNOWN,
    "GET /v1/kv/{keyspace}/{key}": READERS | {"prefix"},
    "PUT /v1/kv/{keyspace}/{key}": WRITERS | {"prefix"},
    "DELETE /v1/kv/{keyspace}/{key}": WRITERS | {"prefix"},
    "GET /v1/kv/{keyspace}": READERS,
    "DELETE /v1/kv/{keyspace}": WRITERS,
    "GET /v1/ttl/{keyspace}/{key}": READERS | {"prefix"},
    "PUT /v1/ttl/{keyspace}/{key}": WRITERS | {"prefix"},
    "DELETE /v1/ttl/{keyspace}/{key}": WRITERS | {"prefix"},
    "POST /v1/incr/{keyspace}/{key}": WRITERS | {"prefix"},
    "GET /v1/history/{keyspace}/{key}": READERS | {"prefix"},
    "GET /v1/history/{keyspace}": READERS,
    "GET /v1/watch/{keyspace}": READERS,
    "POST /v1/watch/{keyspace}": READERS | {"prefix"},
    "POST /v1/batch/{keyspace}": WRITERS,
    "POST /v1/txn/{keyspace}": WRITERS,
    "POST /v1/leases/{keyspace}": WRITERS | {"prefix"},
    "GET /v1/leases/{keyspace}": READERS | {"prefix"},
    "GET /v1/leases/{keyspace}/{id}": READERS | {"prefix"},
    "POST /v1/leases/{keyspace}/{id}/renew": WRITERS | {"prefix"},
    "DELETE /v1/leases/{keyspace}/{id}": WRITERS | {"prefix"},
    **{f"{method} /v1/snapshots/{{keyspace}}": READERS for method in ("POST", "PUT", "DELETE")},
    **{f"GET /v1/queues/{{keyspace}}/{{name}}{path}": READERS for path in ("", "/dead")},
    "POST /v1/queues/{keyspace}/{name}": WRITERS,
    **{
        f"POST /v1/queues/{{keyspace}}/{{name}}/{action}": WRITERS
        for action in ("claim", "ack", "nack", "extend", "requeue", "purge")
    },
    **{f"GET /v1/workflows/{{keyspace}}{path}": READERS for path in ("", "/{id}", "/{id}/published/{name}")},
    **{f"GET /v1/workflows/{{keyspace}}/{{id}}/streams/{{name}}{path}": READERS for path in ("", "/events")},
    "POST /v1/snapshots/{keyspace}/changed": READERS,
    "POST /v1/workflows/{keyspace}": WRITERS,
    **{f"POST /v1/workflows/{{keyspace}}/{{id}}/{action}": WRITERS for action in ("signal", "cancel", "retry", "fork")},
    "DELETE /v1/workflows/{keyspace}/{id}": WRITERS,
    **{f"GET /v1/schedules/{{keyspace}}{path}": READERS for path in ("", "/{name}")},
    **{f"{method} /v1/schedules/{{keyspace}}/{{name}}": WRITERS for method in ("PUT", "DELETE")},
    **{f"POST /v1/schedules/{{keyspace}}/{{name}}/{action}": WRITERS for action in ("pause", "resume")},
    "POST /v1/restore/{keyspace}": OWNERS,
    "PUT /v1/restore/{keyspace}": OWNERS,
    "DELETE /v1/restore/{keyspace}": OWNERS,
    "GET /v1/shards/{id}/backup": READERS,
}
SNAPSHOT = snapshots.SnapshotToken(bytes(16), bytes(8), Position([(b"", 1)], b"")).encode()
OPTIONS = {
    "POST /v1/txn/{keyspace}": {"json": {"then": [{"op": "delete", "key": "b"}]}},
    "POST /v1/leases/{keyspace}": {"params": {"ttl": "600"}},
    **{f"{method} /v1/snapshots/{{keyspace}}": {"json": {"snapshot": SNAPSHOT}} for method in ("PUT", "DELETE")},
    "POST /v1/snapshots/{keyspace}/changed": {"json": {"snapshot": SNAPSHOT}},
    "PUT /v1/ttl/{keyspace}/{key}": {"params": {"ttl": "600"}},
    "POST /v1/watch/{keyspace}": {"params": {"prefix": "a/"}},
    "DELETE /v1/kv/{keyspace}": {"params": {"all": "true"}},
    "POST /v1/batch/{keyspace}": {"json": {"operations": [{"op": "put", "key": "b", "value": "1"}]}},
    "POST /v1/restore/{keyspace}": {"data": ops.encode([b"a/", 1, []])},
}
OPERATIONS = [
    (ops.Get(0, b"a/1"), READERS | {"prefix"}),
    (ops.Get(0, b"a"), READERS),
    (ops.Scan(0, b"a/", b"a0"), READERS | {"prefix"}),
    (ops.Scan(0, b"a/", b""), READERS),
    (ops.Put(0, b"a/1", b""), WRITERS | {"prefix"}),
    (ops.Put(0, b"b", b""), WRITERS),
    (ops.Delete(0, b"a/1"), WRITERS | {"prefix"}),
    (ops.Delete(0, b"b"), WRITERS),
    (ops.Cas(0, b"a/1", b"", 0), WRITERS | {"prefix"}),
    (ops.Cas(0, b"b", b"", 0), WRITERS),
    (ops.Batch(0, [ops.Put(0, b"a/1", b""), ops.Get(0, b"a/2")]), WRITERS | {"prefix"}),
    (ops.Batch(0, [ops.Put(0, b"a/1", b""), ops.Get(0, b"b")]), WRITERS),
    (ops.DeleteRange(0, b"a/", b"a0"), WRITERS | {"prefix"}),
    (ops.DeleteRange(0, b"a/", b"a0\0"), WRITERS),
    (ops.Restore(0, b"a/", 1, []), OWNERS),
    (ops.TimedRestore(0, b"a/", 1, [], []), OWNERS),
    (Import(0, b"a/", 1, [], ImportStep("begin", "")), OWNERS),
    (TimedImport(0, b"a/", 1, [], ImportStep("finish", ""), []), OWNERS),
    (snapshots.TakeCut(0, b"", b"", 1_000), READERS),
    (snapshots.CheckCut(0, b"", b"", 0, SNAPSHOT), READERS),
    (etcd.CompactTo(0, 1), WRITERS),
    (etcd.Describe(0), READERS | {"prefix"}),
    (leases.GrantLease(0, 7, 600_000), WRITERS | {"prefix"}),
    (leases.RenewLease(0, 7), WRITERS | {"prefix"}),
    (leases.RevokeLease(0, 7), WRITERS | {"prefix"}),
    (leases.InspectLease(0, 7), READERS | {"prefix"}),
    (leases.LeaseTtl(0, 7), READERS | {"prefix"}),
    (leases.ListLeases(0), READERS | {"prefix"}),
]
ATTEMPT = two_phase.Attempt(bytes(16), b"a/", 0, 0)
FOR_NODES = [
    two_phase.Prepare(0, b"a/", b"a0", ATTEMPT, ops.Txn(0, [], [ops.Delete(0, b"a/1")])),
    two_phase.Decide(0, b"a/", ATTEMPT, "then", [(b"a/", b"a0")], ops.TxnDone(None, [])),
    two_phase.Abort(0, b"a/", ATTEMPT),
    two_phase.Resolve(0, b"a/", b"a0", ATTEMPT, None),
    two_phase.Forget(0, b"a/", ATTEMPT.id),
    two_phase.Recall(0, b"a/"),
    leases.ForgetKeys(0, 7, 1, []),
    StandbyWrite(0, b"a/", b"a0", 0),
    leases.DeleteLeased(0, b"a/1", 7, 1),
    snapshots.ChangePin(0, b"a/", b"a0", 1_000, bytes(16), True),
    snapshots.PinCut(0, b"a/", b"a0", 1_000, bytes(16), True),
    snapshots.PinHistory(0, b"a/", b"a0", 1_000, bytes(16), True),
    snapshots.ReadPin(0, b"a/", b"a0", 0, bytes(16)),
    snapshots.ReadRevision(0, b"a/", b"a0", 0),
]
OPERATIONS += [(one, set()) for one in FOR_NODES]
RANGES = [(b"a0", READERS | {"prefix"}), (b"a0\0", READERS), (b"", READERS)]  # by end; all start at a/
for end, readers in RANGES:
    OPERATIONS += [(kind(0, b"a/", end), readers) for kind in (ops.ScanKeys, ops.Count, ops.ScanTtls)]
    OPERATIONS += [
        (ops.DeletePage(0, b"a/", end), readers - {"reader"}),
        (etcd.Range(0, b"a/", end), readers),
        (etcd.NestedTxn(0, [etcd.CompareRange(b"a/", "version", ">", 0, end)], []), readers),
        (etcd.NestedTxn(0, [], [etcd.Remove(b"a/", end)]), readers - {"reader"}),
        (snapshots.ScanAt(0, b"a/", end), readers),
        *[(kind(0, b"a/", end), readers) for kind in (past.ResolveTime, past.ScanPast, past.RangeHistory)],
        (snapshots.TakeSnapshot(0, b"a/", end, 1_000), readers),
        (snapshots.TakeMoment(0, b"a/", end, 0), readers),
        (snapshots.KeepHistory(0, b"a/", end, 1_000), readers),
        (snapshots.RenewSnapshot(0, b"a/", end, 0, SNAPSHOT), readers),
        (ops.Txn(0, [ops.RangeIs(b"a/", end, [])], []), readers),
    ]
    OPERATIONS += [(ops.ReadChanges(0, b"a/", [(b"a/", 1)], end), readers)]
for key, also in ((b"a/1", {"prefix"}), (b"b", set())):
    OPERATIONS += [
        (ops.GetTtl(0, key), READERS | also),
        (ops.GetAt(0, key, 1), READERS | also),
        (ops.KeyHistory(0, key), READERS | also),
        (ops.TimedPut(0, key, b"", 600_000), WRITERS | also),
        (etcd.PutAll(0, [b"a/2", key], [b"", b""]), WRITERS | also),
        (ops.TimedCas(0, key, b"", 0, None, 600_000), WRITERS | also),
        (ops.Txn(0, [], [ops.KeptPut(0, key, b"")]), WRITERS | also),
        (ops.Txn(0, [], [ops.Add(0, key + b"/counter", 1)]), WRITERS | also),
        (ops.Batch(0, [ops.TimedPut(0, key, b"", 600_000)]), WRITERS | also),
        (ops.Txn(0, [ops.Compare(key, "version", ">", 0)], [ops.Get(0, b"a/1")]), READERS | also),
        (ops.Txn(0, [], [ops.Get(0, b"a/1")], [ops.Delete(0, key)]), WRITERS | also),
        (etcd.NestedTxn(0, [], [etcd.NestedTxn(0, [ops.Compare(key, "version", ">", 0)], [])]), READERS | also),
        (etcd.NestedTxn(0, [], [], [etcd.NestedTxn(0, [], [], [etcd.Update(key, b"")])]), WRITERS | also),
        (TakeTurn(0, 1, [key], 0), WRITERS | also),
        (ops.Incr(0, key, 1), WRITERS | also),
        (ops.SetTtl(0, key, 0), WRITERS | also),
    ]
