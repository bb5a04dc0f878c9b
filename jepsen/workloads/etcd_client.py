"""The etcd requests that Kubernetes sends, over gRPC, with errors translated into history outcomes.

It needs the `etcd` extra, so workloads import it only in `setup`.

Invariant: an error is definite only if nothing was sent, or if etcd's clients take it to mean that nothing was written.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from jepsen.workloads.base import EtcdAccess
from jepsen.workloads.etcd_check import Record, Segment
from jepsen.workloads.grpc_channel import GrpcCall, GrpcChannel, GrpcError
from kvstore.base.errors import Compacted, DiskFull, KVError, LeaseNotFound, Overloaded, Timeout, TooLarge, Unavailable
from kvstore.server.api.etcd import messages as pb

CALL_SECONDS = 3.0
RETRY_SECONDS = 0.1
PROGRESS_SECONDS = 1.0
SILENT_PERIODS_MAX = 3
WATCH_SECONDS = (1.0, 6.0)
BETWEEN_WATCHES_SECONDS = (0.0, 0.3, 1.0, 4.0)  # the longest lets a compaction overtake the watcher

_REFUSALS: dict[str, type[KVError]] = {
    "etcdserver: no leader": Unavailable,
    "etcdserver: too many requests": Overloaded,
    "etcdserver: request is too large": TooLarge,
    "etcdserver: mvcc: database space exceeded": DiskFull,
    "etcdserver: mvcc: required revision has been compacted": Compacted,
    "etcdserver: requested lease not found": LeaseNotFound,
}


def _record(kv: Any) -> Record:
    value = kv.value.decode() if kv.version else None
    return Record(kv.key.decode(), kv.mod_revision, value, kv.create_revision, kv.version, kv.lease)


def _span(prefix: str) -> dict[str, bytes]:
    start = prefix.encode()
    return {"key": start, "range_end": start[:-1] + bytes([start[-1] + 1])}


class EtcdClient:
    """Each call uses an idle connection, or opens one to `node` or a random one. Methods raise KVError."""

    def __init__(self, access: EtcdAccess, seconds: float = CALL_SECONDS, node: str = "") -> None:
        self._access = access
        self._seconds = seconds
        self._node = node
        self._idle: list[GrpcChannel] = []

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    async def wait_ready(self, seconds: float) -> None:
        """Wait until the nodes have created the keyspace."""
        async with asyncio.timeout(seconds):
            while True:
                with suppress(KVError):
                    await self.get("ready")
                    return
                await asyncio.sleep(RETRY_SECONDS)

    @asynccontextmanager
    async def stream(self, method: str, seconds: float | None) -> AsyncIterator[GrpcCall]:
        """After a failure that may be the node's, the connection is not used again."""
        channel = await self._channel()
        call = channel.call(f"/etcdserverpb.{method}")
        healthy = False
        try:
            async with asyncio.timeout(seconds):
                yield call
            healthy = True
        except TimeoutError:
            raise Timeout("no response in time") from None
        except GrpcError as error:
            refusal = _REFUSALS.get(error.message)
            healthy = refusal not in (None, Unavailable)
            raise (Timeout(error.message) if refusal is None else refusal(error.message, definite=True)) from None
        finally:
            call.cancel()
            if healthy:
                self._idle.insert(0, channel)
            else:
                channel.close()

    async def _channel(self) -> GrpcChannel:
        while self._idle:
            if (channel := self._idle.pop()).usable:
                return channel
            channel.close()
        channel = GrpcChannel(self._access.token)
        try:
            async with asyncio.timeout(self._seconds):
                await self._access.dial(self._node or self._access.rng.choice(self._access.nodes()), channel)
        except OSError as error:
            channel.close()
            raise Unavailable(f"cannot connect: {error!r}", definite=True) from None
        except asyncio.CancelledError:
            channel.close()
            raise
        if not channel.usable:
            raise Unavailable("the connection closed at once", definite=True)
        return channel

    async def _ask(self, method: str, request: Any, response: Any) -> Any:
        async with self.stream(method, self._seconds) as call:
            call.send(request.SerializeToString(), last=True)
            data = await call.receive()
            if data is None or await call.receive() is not None:
                raise GrpcError(None, "expected exactly one response")
        return response.FromString(data)

    async def get(self, key: str) -> tuple[int, list[Record]]:
        """The revision, and the record if there is one."""
        response = await self._ask("KV/Range", pb.RangeRequest(key=key.encode()), pb.RangeResponse)
        return response.header.revision, [_record(kv) for kv in response.kvs]

    async def scan(self, prefix: str, page_keys: int = 0, revision: int = 0) -> tuple[int, list[Record], bool]:
        """Read all pages at one revision, by default the current one. The flag is the last page's `more`, which is
        set only if that page was empty."""
        request = pb.RangeRequest(**_span(prefix), limit=page_keys, revision=revision)
        records: list[Record] = []
        while True:
            response = await self._ask("KV/Range", request, pb.RangeResponse)
            request.revision = request.revision or response.header.revision
            records += map(_record, response.kvs)
            if not (response.more and response.kvs):
                return request.revision, records, response.more
            request.key = response.kvs[-1].key + b"\0"

    async def swap(self, key: str, expected: int, value: str | None, lease: int = 0) -> tuple[int, bool, list[Record]]:
        """Put or delete if the key's mod_revision is `expected`, otherwise read it. Also return the revision."""
        name = key.encode()
        txn = pb.TxnRequest()
        txn.compare.add(key=name, target=pb.Compare.MOD, mod_revision=expected)
        if value is None:
            txn.success.add(request_delete_range=pb.DeleteRangeRequest(key=name))
        else:
            txn.success.add(request_put=pb.PutRequest(key=name, value=value.encode(), lease=lease))
        txn.failure.add(request_range=pb.RangeRequest(key=name))
        response = await self._ask("KV/Txn", txn, pb.TxnResponse)
        found = [_record(kv) for kv in response.responses[0].response_range.kvs]
        return response.header.revision, response.succeeded, found

    async def put_all(self, keys: list[str], value: str) -> int:
        """Put the keys in one transaction, and return its revision."""
        txn = pb.TxnRequest()
        for key in keys:
            txn.success.add(request_put=pb.PutRequest(key=key.encode(), value=value.encode()))
        return int((await self._ask("KV/Txn", txn, pb.TxnResponse)).header.revision)

    async def delete_prefix(self, prefix: str) -> tuple[int, int]:
        """The revision, and the number of keys."""
        response = await self._ask("KV/DeleteRange", pb.DeleteRangeRequest(**_span(prefix)), pb.DeleteRangeResponse)
        return response.header.revision, response.deleted

    async def compact(self, revision: int) -> None:
        await self._ask("KV/Compact", pb.CompactionRequest(revision=revision), pb.CompactionResponse)

    async def grant(self, ttl: int) -> int:
        return int((await self._ask("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=ttl), pb.LeaseGrantResponse)).ID)

    async def renew(self, lease: int) -> None:
        request = pb.LeaseKeepAliveRequest(ID=lease)
        if (await self._ask("Lease/LeaseKeepAlive", request, pb.LeaseKeepAliveResponse)).TTL <= 0:
            raise LeaseNotFound("the lease has ended")

    async def revoke(self, lease: int) -> None:
        await self._ask("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease), pb.LeaseRevokeResponse)

    async def leases(self) -> int:
        return len((await self._ask("Lease/LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)).leases)


class EtcdRenewer:
    """Sends each renewal to every node, so that it reaches the leader whenever a native client's could."""

    def __init__(self, access: EtcdAccess, seconds: float) -> None:
        self._access = access
        self._seconds = seconds
        self._clients: dict[str, EtcdClient] = {}  # by node

    def close(self) -> None:
        for client in self._clients.values():
            client.close()

    async def renew(self, lease: int) -> None:
        """Renew through every node. LeaseNotFound from one overrides the other responses. Raises KVError."""
        errors = await asyncio.gather(*(self._through(node, lease) for node in self._access.nodes()))
        for kind in (LeaseNotFound,) if None in errors else (LeaseNotFound, Overloaded, Timeout, KVError):
            for error in errors:
                if isinstance(error, kind):
                    raise error

    async def _through(self, node: str, lease: int) -> KVError | None:
        client = self._clients.setdefault(node, EtcdClient(self._access, self._seconds, node))
        try:
            async with asyncio.timeout(self._seconds):  # for dialling and asking together, or the holder would be late
                await client.renew(lease)
        except TimeoutError:
            return Timeout("no response in time")
        except KVError as error:
            return error
        return None


class EtcdWatcher:
    """Follows a prefix as an informer does: every few seconds, and after any error, it resumes in a new watch."""

    def __init__(self, client: EtcdClient, prefix: str, first: int, rng: random.Random) -> None:
        self.segments: list[Segment] = []
        self.reached = first - 1
        self._client = client
        self._prefix = prefix
        self._rng = rng

    async def run(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            end = now() + self._rng.uniform(*WATCH_SECONDS)
            with suppress(KVError):
                await self.watch(lambda end=end: now() >= end)  # type: ignore[misc]
            await asyncio.sleep(self._rng.choice(BETWEEN_WATCHES_SECONDS))

    async def watch(self, enough: Callable[[], bool]) -> None:
        """Add one segment. Raises KVError."""
        create = pb.WatchCreateRequest(**_span(self._prefix), start_revision=self.reached + 1, prev_kv=True)
        create.fragment = self._rng.random() < 0.5
        async with self._client.stream("Watch/Watch", None) as call:
            call.send(pb.WatchRequest(create_request=create).SerializeToString())
            self.segments.append(Segment(self._prefix, self.reached + 1, self.reached, [], 0))
            while not enough() and self._note(await _next_whole(call)):
                pass

    def _note(self, response: Any) -> bool:
        """Return whether the watch continues."""
        segment = self.segments[-1]
        for event in response.events:
            segment.events.append((_record(event.kv), _record(event.prev_kv) if event.HasField("prev_kv") else None))
            self.reached = max(self.reached, event.kv.mod_revision)
        if not (response.events or response.created or response.canceled):
            self.reached = max(self.reached, response.header.revision)
        self.segments[-1] = segment._replace(reached=self.reached, compacted=response.compact_revision)
        self.reached = max(self.reached, response.compact_revision)
        return not response.canceled


async def _next_whole(call: GrpcCall) -> Any:
    """Join fragments as etcd's Go client does: a cancellation discards them."""
    response = await _next_response(call)
    while response.fragment:
        rest = await _next_response(call)
        if rest.canceled:
            return rest
        if rest.watch_id != response.watch_id:
            raise AssertionError("another response came between two fragments")
        response.events.extend(rest.events)
        response.fragment = rest.fragment
    return response


async def _next_response(call: GrpcCall) -> Any:
    """Ask for progress while the stream is silent. Raises TimeoutError, GrpcError."""
    for _ in range(SILENT_PERIODS_MAX):
        with suppress(TimeoutError):
            async with asyncio.timeout(PROGRESS_SECONDS):
                if (data := await call.receive()) is None:
                    raise GrpcError(None, "the stream ended")
                return pb.WatchResponse.FromString(data)
        call.send(pb.WatchRequest(progress_request=pb.WatchProgressRequest()).SerializeToString())
    raise TimeoutError
