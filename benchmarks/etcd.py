"""An etcd cluster, and requests for either store's etcd API."""

import asyncio
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Self

from benchmarks.grpc_client import Connection, GrpcError, connect
from benchmarks.load import VALUE, Call, Sample, closed_loop, key_of, scattered_keys
from kvstore.server.api.etcd import messages as pb
from kvstore.system.child_process import tie_to_parent
from kvstore.testing.ports import free_port

QUOTA_BYTES = 8 << 30  # etcd's largest recommended quota, so that a fast machine cannot fill it
PUT, RANGE, TXN = (f"/etcdserverpb.KV/{name}" for name in ("Put", "Range", "Txn"))
CALLERS_PER_CONNECTION = 32
FILL_CONNECTIONS, FILL_BYTES = 8, 15_000  # a transaction fits in one frame
READY_SECONDS_MAX = 60.0


def version() -> str | None:
    """Of the etcd on PATH."""
    if not shutil.which("etcd"):
        return None
    output = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=False).stdout
    return found[1] if (found := re.search(r"etcd Version: (\d+\.\d+\S*)", output)) else None


def is_current(found: str | None) -> bool:
    """etcd 3.4 reads much more slowly, which would flatter kvstore."""
    return found is not None and tuple(map(int, re.findall(r"\d+", found)[:2])) >= (3, 5)


class Etcd:
    def __init__(self, folder: Path, members: int = 3) -> None:
        self._folder = folder
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(members)]
        self._peers = [f"http://127.0.0.1:{free_port()}" for _ in range(members)]
        self.members: dict[int, asyncio.subprocess.Process] = {}

    @property
    def pids(self) -> list[int]:
        return [member.pid for member in self.members.values()]

    def command(self, number: int) -> list[str]:
        client, peer = f"http://{self.addresses[number]}", self._peers[number]
        return [
            *("etcd", f"--name=e{number}", f"--data-dir={self._folder}/e{number}", "--log-level=error"),
            f"--quota-backend-bytes={QUOTA_BYTES}",
            *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            "--initial-cluster=" + ",".join(f"e{at}={url}" for at, url in enumerate(self._peers)),
        ]

    async def start(self, number: int) -> None:
        with (self._folder / f"e{number}.log").open("ab") as log:
            self.members[number] = await asyncio.create_subprocess_exec(
                *self.command(number), stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=tie_to_parent()
            )

    async def __aenter__(self) -> Self:
        try:
            for number in range(len(self.addresses)):
                await self.start(number)
            await leader_of(self.addresses)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for member in self.members.values():
            with suppress(ProcessLookupError):
                member.kill()
            await member.wait()


async def leader_of(addresses: Sequence[str]) -> str:
    """Wait until every member serves linearizable reads, and return the leader's address."""

    async def leads(address: str) -> bool:
        async with asyncio.timeout(2), connect(address) as connection:
            await connection.call(RANGE, pb.RangeRequest(key=b"ready").SerializeToString())
            status = pb.StatusResponse.FromString(await connection.call("/etcdserverpb.Maintenance/Status", b""))
        return bool(status.leader == status.header.member_id)

    async with asyncio.timeout(READY_SECONDS_MAX):
        while True:
            with suppress(GrpcError, OSError):
                if len(leaders := [address for address in addresses if await leads(address)]) == 1:
                    return leaders[0]
            await asyncio.sleep(0.1)


def put(connection: Connection, key: bytes, value: bytes = VALUE) -> asyncio.Future[bytes]:
    return connection.call(PUT, pb.PutRequest(key=key, value=value).SerializeToString())


async def get(connection: Connection, key: bytes) -> None:
    if VALUE not in await connection.call(RANGE, pb.RangeRequest(key=key).SerializeToString()):
        raise GrpcError("a get returned the wrong value")


async def fill(address: str, keys: int, value: bytes = VALUE) -> None:
    step = min(100, FILL_BYTES // (len(value) + 32))
    firsts = iter(range(0, keys, step))

    async def filler() -> None:
        async with connect(address) as connection:
            for first in firsts:
                numbers = range(first, min(first + step, keys))
                puts = [{"request_put": {"key": key_of(number), "value": value}} for number in numbers]
                await connection.call(TXN, pb.TxnRequest(success=puts).SerializeToString())

    await asyncio.gather(*(filler() for _ in range(FILL_CONNECTIONS)))


def _call(connection: Connection, workload: str, keys: Iterator[bytes]) -> Call:
    if workload == "put":
        return lambda: put(connection, next(keys))
    return lambda: get(connection, next(keys))


@asynccontextmanager
async def connections(address: str, count: int) -> AsyncIterator[list[Connection]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(connect(address)) for _ in range(count)]


async def sample(
    addresses: Sequence[str], pids: Sequence[int], workload: str, callers: int, keys: int, seconds: float
) -> Sample:
    """One round at the leader, which saves the hop that a follower would add."""
    source = scattered_keys(keys)
    async with connections(await leader_of(addresses), -(-callers // CALLERS_PER_CONNECTION)) as pool:
        calls = [_call(pool[number % len(pool)], workload, source) for number in range(callers)]
        return await closed_loop(calls, seconds, pids)
