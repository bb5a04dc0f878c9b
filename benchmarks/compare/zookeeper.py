"""Three ZooKeeper servers, driven by their own protocol at the leader. Defaults, but for the heap and connections."""

from __future__ import annotations

import asyncio
import re
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Self

from benchmarks.compare import prober
from benchmarks.compare.daemon import Daemon
from benchmarks.compare.loads import bulk_by_wire, by_wire
from benchmarks.compare.store import Outcome
from benchmarks.compare.workloads import WORKLOADS, Spec
from benchmarks.compare.zookeeper_wire import MULTI_PUTS, ZooKeeperWire
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import until

NODES = 3
START_SECONDS_MAX = 90.0
JAR = Path("/usr/share/java/zookeeper.jar")  # where Debian has it; its manifest names what else is needed
JAVA = ("java", "-Xmx2g", "-Dzookeeper.admin.enableServer=false", "-Dzookeeper.4lw.commands.whitelist=srvr")
CONFIGURATION = """\
tickTime=2000
initLimit=10
syncLimit=5
maxClientCnxns=0
dataDir={data}
clientPort={client}
clientPortAddress=127.0.0.1
"""
LOGGING = """\
log4j.rootLogger=ERROR, CONSOLE
log4j.appender.CONSOLE=org.apache.log4j.ConsoleAppender
log4j.appender.CONSOLE.layout=org.apache.log4j.PatternLayout
"""


def version() -> str:
    command = ["java", "-cp", str(JAR), "org.apache.zookeeper.version.VersionInfoMain"]
    told = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    found = re.search(r"version ([\d.]+)", told)
    return found[1] if found else "unknown"


class ZooKeeper:
    """See Store."""

    name = "zookeeper"
    workloads = frozenset(WORKLOADS) - {"scan", "ycsb-e"}
    fails_over = True

    def __init__(self, folder: Path) -> None:
        self.version = version()
        self._folder = folder
        self._clients = [free_port() for _ in range(NODES)]
        ports = [(free_port(), free_port()) for _ in range(NODES)]
        others = [f"server.{at + 1}=127.0.0.1:{peer}:{vote}" for at, (peer, vote) in enumerate(ports)]
        self._servers = [self._server(number, others) for number in range(NODES)]

    def _server(self, number: int, others: list[str]) -> Daemon:
        name = f"z{number}"
        data = self._folder / name
        data.mkdir()
        (data / "myid").write_text(str(number + 1))
        (data / "log4j.properties").write_text(LOGGING)
        configuration = data / "zoo.cfg"
        text = CONFIGURATION.format(data=data, client=self._clients[number])
        configuration.write_text(text + "\n".join(others) + "\n")
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        command = (*JAVA, "-cp", f"{data}:{JAR}", main, str(configuration))
        return Daemon(name, command, log=self._folder / f"{name}.log")

    async def __aenter__(self) -> Self:
        try:
            for server in self._servers:
                await server.start()
            await self._wait_ready()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self._servers:
            await server.kill()

    def pids(self) -> list[int]:
        return [server.pid for server in self._servers if server.running]

    async def load(self, spec: Spec) -> Outcome:
        return await by_wire(spec, [await self._leader_address()], ZooKeeperWire, self.pids(), "wire")

    async def bulk(self, *, total: int, existing: int) -> Outcome:
        wire = partial(ZooKeeperWire, total, existing)
        address = [await self._leader_address()]
        return await bulk_by_wire(total, address, wire, self.pids(), chunk=MULTI_PUTS, generator="wire, multi of 500")

    async def web(self, spec: Spec) -> Outcome | None:
        return None

    async def failover(self) -> float:
        await self._wait_ready()
        leader = await self._leader()
        left = [("127.0.0.1", port) for at, port in enumerate(self._clients) if at != leader]
        waited = await prober.accepted_after_kill(self._servers[leader].kill, left, ZooKeeperWire)
        await self._servers[leader].start()
        await self._wait_ready()
        return waited

    # -- asking

    async def _mode(self, number: int) -> str:
        """leader, follower, or nothing where it does not serve."""
        try:
            async with asyncio.timeout(2):
                reader, writer = await asyncio.open_connection("127.0.0.1", self._clients[number])
                try:
                    writer.write(b"srvr")
                    told = (await reader.read(4_096)).decode()
                finally:
                    writer.close()
        except OSError:  # TimeoutError is one
            return ""
        found = re.search(r"Mode: (\w+)", told)
        return found[1] if found else ""

    async def _leader(self) -> int:
        """Raises TimeoutError."""
        began = time.monotonic()
        while time.monotonic() - began < START_SECONDS_MAX:
            for number in range(NODES):
                if await self._mode(number) == "leader":
                    return number
            await asyncio.sleep(0.05)
        raise TimeoutError("ZooKeeper has no leader")

    async def _leader_address(self) -> tuple[str, int]:
        return "127.0.0.1", self._clients[await self._leader()]

    async def _wait_ready(self) -> None:
        async def ready() -> bool:
            for server in self._servers:
                assert server.running, f"{server.name} exited: {server.last_words()}"
            modes = [await self._mode(number) for number in range(NODES)]
            return sorted(modes) == ["follower", "follower", "leader"]

        await until(ready, seconds=START_SECONDS_MAX)
