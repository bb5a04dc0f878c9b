"""The sizes of one subject's run, and rounds that alternate between the things compared."""

import argparse
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
WRITE_SECONDS = 5.0  # long enough to contain a flush
READ_SECONDS = 1.25


@dataclass(frozen=True)
class Run:
    options: argparse.Namespace
    folder: Path
    etcd_version: str | None  # None: measure kvstore alone

    @property
    def scale(self) -> str:
        return str(self.options.scale)

    @property
    def rounds(self) -> int:
        return 3 if self.scale == "full" else 1

    @property
    def keys(self) -> int:
        return self.size(100_000, 1_000)

    def size(self, full: int, smoke: int) -> int:
        return {"full": full, "quick": max(full // 5, smoke), "smoke": smoke}[self.scale]

    def seconds(self, *, writes: bool) -> float:
        """The length of a round."""
        return 0.2 if self.scale == "smoke" else WRITE_SECONDS if writes else READ_SECONDS

    def new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.folder))

    async def alternate[T](
        self, sides: Mapping[str, Callable[[], Awaitable[T]]], rounds: int = 0
    ) -> dict[str, list[T]]:
        """Sample every side once per round. The order reverses each round, because a machine's speed drifts."""
        samples: dict[str, list[T]] = {name: [] for name in sides}
        for number in range(rounds or self.rounds):
            for name in list(sides)[:: -1 if number % 2 else 1]:
                samples[name].append(await sides[name]())
        return samples
