"""Administration without a cluster: it records its calls, and answers with fixed documents."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kvstore.base.documents import Event
from kvstore.base.errors import Compacted, KVError, NotFound, Unavailable
from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.base.site import Site, refusal
from kvstore.operations import Restored
from kvstore.server.meta.desired_state import check_name, checked_setting
from kvstore.server.meta.policy import Tenant
from kvstore.server.meta.policy_edits import settings_of
from kvstore.storage.keys import DATA
from kvstore.storage.protocol import Record, ShardImage
from kvstore.storage.records import encode_data
from kvstore.storage.state.chunks import encode_chunk
from tests.cli.sample_documents import status
from tests.server.api.fake_credentials import credentials_in_memory
from tests.server.api.fake_router import STAMP_MS

SHARD = {
    "id": 2,
    "keyspace": "default",
    **dict.fromkeys(("start", "start_base64", "end", "end_base64"), ""),
    "epoch": {"version": 1, "conf": 1},
    "leader": "n1",
    "term": 2,
    "joint": False,
    "replicas": [{"node": "n1", "replica_id": 1, "role": "voter", "match": 7}],
    "revision": 3,
    "applied": 7,
    "approximate_bytes": 30,
    "large_group": None,
    "taken_in_by": None,
    "indivisible": False,
    "reads_per_second": 0,
    "writes_per_second": 0,
    "log_bytes": 100,
}
OPERATOR = {
    "id": 1,
    "kind": "repair",
    "shard": 2,
    "reason": "2 of 3 replicas",
    "state": "running",
    "error": "",
    "age_seconds": 1.5,
    "seconds": 1.5,
    "steps": [{"kind": "add learner", "node": "n3", "done": False}],
    "history": [{"seconds": 0.0, "event": "begun"}],
}


class FakeRequirements:
    async def describe(self):
        return {"members": [{"name": "n1", "required": ["tls"]}, {"name": "n2", "required": None}]}

    async def remove(self, protection):
        return await self.describe()


class FakePlacement:
    """Implements `service.protocol.Placement`, for the members and the calls of a FakeAdmin."""

    def __init__(self, admin: FakeAdmin) -> None:
        self._admin = admin

    async def drain(self, name: str, *, host: bool = False) -> dict[str, Any]:
        self._admin.calls.append(("drain host" if host else "drain", name))
        return await self.drain_progress(name)

    async def undrain(self, name: str, *, host: bool = False) -> dict[str, Any]:
        self._admin.require_member(name)
        self._admin.calls.append(("undrain host" if host else "undrain", name))
        return {"draining": None, "node": name}

    async def drain_progress(self, name: str, *, host: bool = False) -> dict[str, Any]:
        self._admin.require_member(name)
        counts = {"leaders": 1, "replicas": 2, "bytes": 3, "moving": 0}
        blocked = [{"shard": 2, "reason": "no other node"}]
        flags = {"draining": True, "ready": True, "done": False, "nodes": [name], "can_stop": False, "needed_by": []}
        return {"node": name, "seconds_left": None, "blocked": blocked, "unheard": [], **counts, **flags}

    async def settings(self) -> dict[str, Any]:
        return {"settings": [{"name": "rebalance", "value": True, "default": True, "changed": False}]}

    async def set_settings(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        for name, value in changes.items():
            check_name(name)
            if value is not None:
                checked_setting(name, value)
        self._admin.calls.append(("set_settings", dict(changes)))
        return await self.settings()

    async def scatter(self, shards: Sequence[int], keyspace: str | None) -> dict[str, Any]:
        if keyspace not in (None, "default"):
            raise NotFound(f"there is no keyspace {keyspace!r}")
        if set(shards) - self._admin.known_shards:
            raise NotFound("there is no such shard")
        self._admin.calls.append(("scatter", list(shards), keyspace))
        return {"shards": list(shards) or [2], "operators": [OPERATOR]}

    async def cancel_operator(self, operator: int) -> dict[str, Any]:
        if operator != 1:
            raise NotFound(f"no operator {operator} is running")
        self._admin.calls.append(("cancel_operator", operator))
        return OPERATOR


class FakeObservation:
    """Implements `service.protocol.Observation`; a test sets what it answers, or `fail`."""

    def __init__(self) -> None:
        self.fail: KVError | None = None
        self.asked = 0
        self.recorded: list[Event] = []
        self.take_pulses: Callable[[], dict[str, dict[str, Any] | None]] = dict
        self.taken: dict[str, Any] | None = None

    async def census(self) -> dict[str, Any]:
        self.asked += 1
        if self.fail is not None:
            raise self.fail
        return self.taken

    async def pulses(self) -> dict[str, dict[str, Any] | None]:
        return self.take_pulses()

    def events(self, after: int) -> list[Event]:
        return [event for event in self.recorded if event["number"] > after]


class FakeBackup:
    """Implements `service.protocol.BackupSource`: one key per chunk; `fail` replaces the last chunk."""

    def __init__(self, backups: FakeBackups, keys: Sequence[bytes], start: bytes, end: bytes) -> None:
        self._backups = backups
        self._keys = keys
        self.start = keyspace_prefix(1) + start
        self.end = keyspace_prefix(1) + end if end else keyspace_prefix(2)
        self.descriptor = ShardDescriptor(2, 1, self.start, self.end, version=3, conf=1, replicas=())
        self.revision = 50
        self.stamp = self.taken_ms = STAMP_MS
        self.image = ShardImage(9, 4, ((1,), (), (), (), False), b"")

    def chunk(self, number: int) -> bytes | None:
        if number >= max(1, len(self._keys)):
            return None
        last = number + 1 >= len(self._keys)
        if last and self._backups.fail is not None:
            raise self._backups.fail
        stored = [DATA + keyspace_prefix(1) + key for key in self._keys[number : number + 1]]
        return encode_chunk(2, number, [(key, encode_data(key, Record(b"v", 7, 7, 1))) for key in stored], last=last)

    def attributes(self, keys):
        return None

    def leases(self):
        return iter(())

    def close(self) -> None:
        self._backups.opened -= 1


class FakeBackups:
    """Implements `service.protocol.Backups`."""

    def __init__(self) -> None:
        self.opened = 0
        self.keys: list[bytes] = [b"a", b"b", b"c"]
        self.fail: BaseException | None = None

    async def open(self, shard: int, start: bytes, end: bytes) -> FakeBackup:
        if shard != 2:
            raise NotFound(f"no replica of shard {shard} is here")
        self.opened += 1
        return FakeBackup(self, [key for key in self.keys if start <= key and (not end or key < end)], start, end)

    async def open_increment(self, shard, start, end, *, since, revision, pin):
        raise Compacted("this fake keeps no cuts")


class FakeKeyspaces:
    """Implements `service.protocol.KeyspaceActions`; remembers what it was asked for in a FakeAdmin."""

    def __init__(self, admin: FakeAdmin) -> None:
        self._admin = admin

    async def all(self) -> list[dict[str, Any]]:
        return [{"name": "default", "number": 1, "replication_factor": 3}]

    async def create(self, name: str, factor: int | None, settings: object = None) -> dict[str, Any]:
        self._admin.calls.append(("create_keyspace", name, factor))
        return {"name": name, "number": 2, "replication_factor": factor or 3, "created": name != "default"}

    async def delete(self, name: str) -> dict[str, Any]:
        self._admin.calls.append(("delete_keyspace", name))
        return {"name": name, "number": 2}


class FakeTenants:
    """Implements `service.protocol.TenantActions`."""

    def __init__(self) -> None:
        self._limits = settings_of(Tenant())

    def describe(self, number: int) -> dict[str, Any]:
        rates = {"operations_per_second": 12.0, "refused_per_second": 0.0, "cost_per_second": 0, "shed_per_second": 0}
        counts = dict.fromkeys(("leases", "watches", "sessions", "pins"), 0)
        return {**self._limits, "used_bytes": 2_048, "overdrafts_used_up": [], "alarms": [], **rates, **counts}

    async def update(self, name: str, changes: dict[str, int]) -> dict[str, Any]:
        """Only settings are kept."""
        self._limits.update({key: value for key, value in changes.items() if key not in ("disarm", "restored_copy")})
        return {"name": name, "number": 1, **self._limits}


class FakeArchives:
    """Implements `service.protocol.Archives`."""

    def __init__(self) -> None:
        self.rows: list[dict[str, Any]] = []

    async def all(self) -> list[dict[str, Any]]:
        return self.rows

    async def report(self, report: Any) -> None:
        pass

    async def forget(self, location: str) -> None:
        pass

    async def ancestors(self) -> dict[str, Any]:
        origin = {"cluster": "decade", "began_ms": 1, "source": "5a", "applied": ["limits"], "promoted": False}
        return {"clusters": ["decade"], "origins": [origin]}

    async def note_restore(self, restored: Any) -> None:
        pass

    async def set_restoring(self, keyspace: str, *, restoring: bool, closes: bool, copy: bool) -> None:
        pass

    def cluster_version(self) -> str:
        return "0.5.0"

    def time_ms(self) -> int:
        return 1_700_000_000_000


class FakeSites:
    """Implements `service.protocol.Sites`."""

    def __init__(self) -> None:
        self.site = Site()
        self.rows: list[dict[str, Any]] = []

    is_closed = False

    @property
    def serves(self) -> bool:
        return self.site.role == "active"

    def require_serving(self) -> None:
        if not self.serves:
            raise refusal(self.site.role)

    def require_informed(self) -> None:
        pass

    def on_inactive(self, callback: Any) -> None:
        pass

    async def open(self, ticket: str) -> None:
        pass

    async def describe(self) -> dict[str, Any]:
        return {
            "role": self.site.role, "since_ms": 0, "location": "/archive" if self.rows else None, "problem": None,
            "promotable": all(row["state"] == "whole" for row in self.rows), "lag_limit_seconds": 300.0,
            "keyspaces": self.rows, "epoch": self.site.epoch, "turn": 0, "following": None,
        }  # fmt: skip

    async def change(self, change: Any) -> dict[str, Any]:
        return {"role": self.site.role, "epoch": self.site.epoch}

    async def write(self, keyspace: str, operation: Any, *, timeout_ms: int) -> Restored:
        return Restored(operation.revision, operation.end)


class FakeStoreTime:
    async def show(self) -> dict[str, Any]:
        now = "2026-03-01T14:05:00.000Z"
        corrections = [{"time": now, "offset_ms": -5}]
        return {"time": now, "right": True, "ahead_ms": 0, "behind_ms": 0, "obstacles": [], "corrections": corrections}

    async def correct(self, offset_ms_min: int | None = None) -> dict[str, Any]:
        return await self.show() | {"corrected": False}


class FakeAdmin:
    """Implements `service.protocol.Admin`; remembers what it was asked for."""

    def __init__(self) -> None:
        self.placement = FakePlacement(self)
        self.keyspaces = FakeKeyspaces(self)
        self.tenants = FakeTenants()
        self.archives = FakeArchives()
        self.sites = FakeSites()
        self.requirements = FakeRequirements()
        self.store_time = FakeStoreTime()
        self.observation = FakeObservation()
        self.backups = FakeBackups()
        self.credentials = credentials_in_memory(self.keyspaces)
        self.is_ready = True
        self.calls: list[tuple[Any, ...]] = []
        self.known_members = {"n1", "n2"}
        self.known_shards = {2}

    async def defragment(self, name: str) -> dict[str, Any]:
        self.require_member(name)
        return {"node": name, "released_bytes": 4096, "file_bytes": 8192, "seconds": 0.1}

    async def member_report(self, name: str, path: str, address: str = "") -> Any:
        self.require_member(name)
        return {"/v1/status": self.status(), "/v1/shards": self.shards(), "/metrics": ""}[path]

    def status(self) -> dict[str, Any]:
        return status()

    async def members(self, *, seconds: float | None = None) -> list[dict[str, Any]]:
        return [
            {
                "name": name,
                "node_id": f"{number:032x}",
                "address": f"127.0.0.1:{7_000 + number}",
                "state": "alive" if number == 1 else "dead",
                "incarnation": 1_000_000 if number == 1 else None,
                "labels": {"zone": "a"},
                "version": "0.1.0",
                "round_trip_ms": 0.25 if number == 1 else None,
                "state_age_ms": 1_234 if number == 1 else None,
                "heard_age_ms": 17 if number == 1 else None,
                "ailments": [] if number == 1 else None,
            }
            for number, name in enumerate(sorted(self.known_members), 1)
        ]

    def shards(self) -> list[dict[str, Any]]:
        return [SHARD]

    async def operators(self) -> list[dict[str, Any]]:
        return [OPERATOR]

    async def join(self, *, name: str, node_id: str, address: str, labels: dict[str, str]) -> dict[str, Any]:
        self.calls.append(("join", name, node_id, address, labels))
        return {"cluster": "c0ffee", "name": name}

    async def remove_node(self, name: str, node_id: str | None = None, *, force: bool = False) -> dict[str, Any]:
        self.require_member(name)
        self.calls.append(("remove_node", name, *([node_id] if node_id else []), *(["force"] if force else [])))
        return {"removed": name, "node_id": node_id or f"{2:032x}"}

    async def remove_host(self, name: str, node_id: str | None = None, *, force: bool = False) -> dict[str, Any]:
        self.require_member(name)
        self.calls.append(("remove_host", name, *([node_id] if node_id else []), *(["force"] if force else [])))
        return {"removed": name, "nodes": [name]}

    async def add_replica(self, shard: int, node: str) -> dict[str, Any]:
        return self._on_shard("add_replica", shard, node, "added")

    async def remove_replica(self, shard: int, node: str) -> dict[str, Any]:
        return self._on_shard("remove_replica", shard, node, "removed")

    async def transfer(self, shard: int, node: str) -> dict[str, Any]:
        return self._on_shard("transfer", shard, node, "leader")

    async def split(self, shard: int, key: bytes | None) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        self.calls.append(("split", shard, key))
        return {"shard": shard, "child": 9, "at": "m", "at_base64": "bQ=="}

    async def check_consistency(self, shard: int) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        return {"shard": shard, "index": 0, "status": "incomplete", "majority_hash": None, "replicas": []}

    async def merge(self, shard: int, absorb: int | None) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        self.calls.append(("merge", shard, absorb))
        return {"shard": shard, "absorbed": absorb or 3}

    async def ready(self, *, partial: bool = False) -> dict[str, Any]:
        if not self.is_ready:
            raise Unavailable("no quorum")
        return {"ready": True, "shards": 1}

    def _on_shard(self, what: str, shard: int, node: str, field: str) -> dict[str, Any]:
        if shard not in self.known_shards:
            raise NotFound(f"there is no shard {shard}")
        self.require_member(node)
        self.calls.append((what, shard, node))
        return {"shard": shard, field: node}

    def require_member(self, name: str) -> None:
        if name not in self.known_members:
            raise NotFound(f"there is no member {name[:64]!r}")
