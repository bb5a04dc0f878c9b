"""Whether etcd leases that are renewed in time survive while the servers are short of CPU."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

from benchmarks.bystanders.run import LEADER, Run, beside_busy_loop
from benchmarks.compare import etcd_wire as wire
from benchmarks.compare.etcd import Etcd
from benchmarks.compare.native import installed
from benchmarks.compare.wire import WireError
from benchmarks.etcd_api.unary import connect
from kvstore.api.etcd import messages as pb

SERVICE = b"/etcdserverpb.Lease/"
GRANTERS = 256
TICK_SECONDS = 0.02
FRAME_BYTES, FIRST_WINDOW = 16_384, 65_535  # HTTP/2's defaults


async def starved(run: Run) -> None:
    async with run.cluster(etcd=("etcd",)) as cluster:
        pids = [node.pid for node in cluster.nodes.values()]
        run.report.add("kvstore", await _survivors(run, cluster.etcd_address(LEADER), pids))
    if installed("etcd"):
        async with Etcd(run.folder) as etcd:
            host, port = await etcd.leader_address()
            run.report.add("etcd", await _survivors(run, f"{host}:{port}", etcd.pids()))


async def _survivors(run: Run, address: str, pids: list[int]) -> dict[str, float]:
    count, ttl = run.sizes.leases, run.sizes.lease_seconds
    ids, renewals = iter(range(1, count + 1)), [b""] * count

    async def grant() -> None:
        async with connect(address) as client:
            for lease in ids:
                await client.call(SERVICE + b"LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=ttl))
                renewals[lease - 1] = wire.grpc_message(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())

    async def alive() -> int:
        async with connect(address) as client:
            response = await client.call(SERVICE + b"LeaseLeases", pb.LeaseLeasesRequest())
        return len(pb.LeaseLeasesResponse.FromString(response).leases)

    async with asyncio.TaskGroup() as tasks:
        renewer = tasks.create_task(_renew(address, renewals, ttl / 3))
        await asyncio.gather(*(grant() for _ in range(GRANTERS)))
        before = await alive()
        async with beside_busy_loop(pids, run.folder):
            await asyncio.sleep(run.sizes.long_seconds + ttl / 2)
        after = await alive()
        renewer.cancel()
    label = f"{count:,} leases of {ttl} s: alive"
    return {f"{label} before the busy loop": before, f"{label} after it": after}


async def _renew(address: str, renewals: list[bytes], period: float) -> None:
    """Send each renewal once per period on one keep-alive stream, as fast as flow control allows."""
    host, port = address.rsplit(":", 1)
    reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 20)
    windows = [FIRST_WINDOW, FIRST_WINDOW]  # of the connection and of stream 1

    async def receive() -> None:
        initial = FIRST_WINDOW
        while True:
            head = await reader.readexactly(9)
            kind, flags, payload = head[3], head[4], await reader.readexactly(int.from_bytes(head[:3]))
            if kind == wire.WINDOW_UPDATE:
                windows[int.from_bytes(head[5:])] += int.from_bytes(payload)
            elif kind == wire.HEADERS and flags & wire.END_STREAM:
                raise WireError("the keep-alive stream ended")
            elif kind != wire.DATA:
                for at in range(0, len(payload), 6) if kind == wire.SETTINGS else ():
                    if payload[at : at + 2] == b"\0\x04":  # the initial window of a stream, which etcd changes
                        before, initial = initial, int.from_bytes(payload[at + 2 : at + 6])
                        windows[1] += initial - before
                writer.write(wire.control_reply(kind, flags, payload))

    headers = wire.headers_to_index(SERVICE + b"LeaseKeepAlive", wire.AUTHORITY, wire.CONTENT_TYPE, wire.TE)
    writer.write(wire.handshake() + wire.frame(wire.HEADERS, wire.END_HEADERS, 1, headers))
    began, turn, unsent = time.monotonic(), 0, bytearray()
    with closing(writer):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(receive())
            while True:
                due = int((time.monotonic() - began) / period * len(renewals))
                unsent += b"".join([renewals[at % len(renewals)] for at in range(turn, due)])
                turn = due
                while (size := min(len(unsent), FRAME_BYTES, *windows)) > 0:
                    writer.write(wire.frame(wire.DATA, 0, 1, bytes(unsent[:size])))
                    del unsent[:size]
                    windows[:] = [window - size for window in windows]
                await asyncio.sleep(TICK_SECONDS)
