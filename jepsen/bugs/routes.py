"""Bugs in code that only the etcd API, `SyncClient` or keep-alive REST reaches."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit
from jepsen.bugs.sessions import RESETS

_BRIEF = {"nodes": 3, "fault_seconds": 5.0}

BUGS = (
    Bug(
        name="etcd-watch-starts-now",
        says="An etcd watch that resumes at a past revision skips the events up to the current one.",
        seen="classic",
        patches=(
            Edit("kvstore.server.api.etcd.watch_sink:EtcdWatch.begin", "min(self.first - 1, revision)", "revision"),
        ),
        world=Store("etcd", (), _BRIEF),
    ),
    Bug(
        name="etcd-range-from-a-replica",
        says="An etcd read is serializable, so an isolated node answers it from its own replica.",
        seen="etcd 0.4 (Jepsen 2014)",
        patches=(Edit("kvstore.server.api.etcd.batcher:Batcher.get", "_LINEARIZABLE", "_SERIALIZABLE"),),
        world=Store("etcd", ("partition-one", "partition-leader"), {"nodes": 3}),
    ),
    Bug(
        name="etcd-half-deleted-range",
        says="A read does not wait for a delete that takes several entries, and misses some keys at the old revision.",
        seen="classic",
        patches=(Edit("kvstore.server.state.large_delete:holds_read", "ReadChanges | ReadPin", "object"),),
        world=Store("etcd", ("slow",), {**_BRIEF, "small_buffers": True}),
    ),
    Bug(
        name="etcd-half-a-revision",
        says="An etcd watch is sent the first part of a large delete as if it were the whole revision.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.service.watch.catch_up:CatchUp._step",
                "if isinstance(watcher.request, RevisionWatch):",
                "if False:",
            ),
        ),
        world=Store("etcd", (), {**_BRIEF, "small_buffers": True}),
    ),
    Bug(
        name="etcd-puts-one-by-one",
        says="An etcd transaction of plain puts gives its first key a revision of its own.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.state.nested:execute_put_all",
                "return executor.put_together(keys, puts.values, known)",
                "executor.put_together(keys[:1], puts.values[:1], known)\n"
                "    return executor.put_together(keys[1:], puts.values[1:], known)",
            ),
        ),
        world=Store("etcd", (), _BRIEF),
    ),
    Bug(
        name="direct-write-sent-anew",
        says="When `SyncClient` loses the response to a direct write, it retries outside the write's session.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.client.blocking.direct:DirectSubmitter._resume",
                "MUTATION, frame.session,",
                "MUTATION, frame.session[::-1],",
            ),
        ),
        world=Store("register-sync", (), {**_BRIEF, "shards": 1}, RESETS),
    ),
    Bug(
        name="fast-path-drops-the-key",
        says="The REST fast path ignores the Idempotency-Key, so a repeated put is applied again.",
        seen="classic",
        patches=(
            Edit(
                "kvstore.server.api.rest.fast_path:DataPath.begin",
                "session = session_of(message, keyspace, self._service.time_corrections)",
                "pass",
            ),
        ),
        world=Store("idempotence", (), _BRIEF),
    ),
)
