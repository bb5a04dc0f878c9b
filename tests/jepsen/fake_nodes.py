"""Nodes and links that only record what a nemesis does to them."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from jepsen.real.links import Network

RECORD = b"\x00key-1\x00[12,345,6,78]\x00"


class Nodes:
    """A fake cluster with only the interface that an Attack uses."""

    def __init__(self, folder: Path, count: int) -> None:
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self.running = list(self.names)
        self.nodes = {name: SimpleNamespace(data=folder / name) for name in self.names}
        for name in self.names:
            for part in ("log", "state"):
                (folder / name / part).mkdir(parents=True)
                (folder / name / part / "data.mdb").write_bytes(b"page" * 100 + RECORD * 3)
        self.rows: list[dict[str, Any]] = []
        self.document: dict[str, Any] = {}
        self.role = "follower"  # the role that nodes report for every replica

    async def shards(self) -> list[dict[str, Any]]:
        return self.rows

    async def ask(self, name: str, path: str) -> tuple[int, Any]:
        if path == "/openapi.json":
            return 200, self.document
        return 200, {"shards": [{"damaged": False, "role": self.role}]}


class Linked(Network):
    """A fake network whose links carry no traffic."""

    async def changed(self) -> None: ...
    def addresses(self, number: int) -> tuple[str, str]:
        return "", ""

    async def start(self) -> None: ...
    async def add(self, name: str, *, listens: tuple[str, int], known_as: tuple[str, int]) -> None: ...
    async def open(self, name: str, pid: int) -> None: ...
    def shut(self, name: str) -> None: ...
    async def close(self) -> None: ...
