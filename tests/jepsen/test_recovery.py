"""A run fails if the healed cluster does not serve again, whatever its clients saw."""

from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import Any, Self

import pytest

from jepsen.real.cluster import Cluster, ClusterError
from jepsen.real.nemeses import base
from jepsen.real.outcome import Options
from jepsen.real.run import Run
from kvstore.base.errors import Unavailable
from tests.jepsen.fake_nodes import Linked, Nodes


class Healed(Nodes):
    """A fake cluster of three nodes and two user shards that is also its own client. Writes to `refuses` fail."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 3)
        voters = [{"node": name, "role": "voter", "match": 10} for name in self.names]
        row = {"joint": False, "leader": "n1", "told_by": "n1", "applied": 10, "replicas": voters}
        self.rows = [
            row | {"id": 1, "keyspace": "_system", "start": "", "end": ""},
            row | {"id": 2, "keyspace": "default", "start": "", "end": "m"},
            row | {"id": 3, "keyspace": "default", "start": "m", "end": ""},
        ]
        self.network = SimpleNamespace(heal=self.nothing)
        self.wait_covered = self.nothing
        self.written: list[bytes] = []
        self.refuses = b""

    async def nothing(self) -> None: ...

    def crashed(self) -> list[str]:
        return []

    async def wait_ready(self, *, seconds: float) -> float:
        return 0.0

    def client(self, **_: object) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    async def put(self, key: bytes, value: bytes) -> None:
        if key == self.refuses:
            raise Unavailable("permanently")
        self.written.append(key)


async def run_on(cluster: Healed, folder: Path) -> Run:
    options = Options(workloads=(), nemeses=(), seconds=1.0, nodes=3, seed=1, out=folder, clients=1, rate=1.0)
    run = Run(options, lambda text: None)
    await run._cluster.network.close()
    some: Any = cluster
    run._cluster = run._attack.cluster = some
    return run


async def test_each_shard_of_the_users_has_to_take_a_write(tmp_path: Path) -> None:
    cluster = Healed(tmp_path)
    run = await run_on(cluster, tmp_path)
    await run._write_to_each_shard()
    assert cluster.written == [b"\0", b"m"]
    cluster.refuses = b"m"
    with pytest.raises(ClusterError, match="shard 3 accepts no writes"):
        await run._write_to_each_shard()


async def test_a_replica_that_a_broken_invariant_has_stopped_spoils_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replica's node is alive and ready, and the shard's other replicas keep serving."""
    monkeypatch.setattr(base, "WHOLE_SECONDS_MAX", 0.1)
    cluster = Healed(tmp_path)
    run = await run_on(cluster, tmp_path)
    await run._recover()
    cluster.role = "failed"
    with pytest.raises(ClusterError, match="none has failed"):
        await run._recover()


async def test_a_node_that_had_ended_before_it_was_killed_and_removed_is_reported(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, network=Linked())

    async def wait() -> int:
        return 1

    for node in cluster.nodes.values():
        ended: Any = SimpleNamespace(returncode=1, wait=wait)
        node._process = ended
    cluster.nodes["n1"].wanted = True  # the harness did not stop it
    await cluster.kill("n1", "n2")
    cluster.forget("n1")
    assert cluster.crashed() == ["n1: "]
