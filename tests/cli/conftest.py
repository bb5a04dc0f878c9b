"""Runs kvctl against a real three-node cluster on another thread, because commands run their own event loops."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
import pytest
from click.testing import CliRunner, Result

from kvstore.cli.main import kvctl
from kvstore.testing import LocalCluster, ThreadedCluster

T = TypeVar("T")


@contextmanager
def three_nodes() -> Iterator[ThreadedCluster]:
    with ThreadedCluster(nodes=3) as cluster:
        wait_members(cluster, 3)
        yield cluster


def endpoints_of(cluster: ThreadedCluster) -> str:
    return ",".join(cluster.endpoints)


def on_loop[T](cluster: ThreadedCluster, work: Callable[[LocalCluster], Awaitable[T]]) -> T:
    """Run `work` on the nodes' own thread, where it may touch their internals."""
    return cluster._call(work(cluster._cluster))


def wait_members(cluster: ThreadedCluster, members: int) -> None:
    on_loop(cluster, lambda local: local.until(lambda: all_know(local, members)))


async def all_know(cluster: LocalCluster, members: int) -> bool:
    """Whether every node lists `members` members. Nodes register only after they have started serving."""
    return all([len(await node.admin.members()) == members for node in cluster.nodes.values()])


@dataclass(frozen=True)
class Kvctl:
    """Invokes kvctl as a user would. `endpoints` may point to a cluster that does not exist."""

    endpoints: str

    def __call__(self, *arguments: str, stdin: bytes = b"", exit_code: int | None = 0) -> Result:
        """Run kvctl and assert its exit code, unless `exit_code` is None."""
        runner = CliRunner(env={"KVCTL_ENDPOINTS": self.endpoints, "KVCTL_TRACEBACK": "1"})
        result = runner.invoke(kvctl, arguments, input=stdin, prog_name="kvctl")
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        if exit_code is not None:
            assert result.exit_code == exit_code, f"{arguments}: {result.stdout}{result.stderr}"
        return result

    def json(self, *arguments: str, stdin: bytes = b"") -> Any:
        """Run kvctl with JSON output and decode stdout, which must contain nothing else."""
        return msgspec.json.decode(self(*arguments, "-o", "json", stdin=stdin).stdout_bytes)

    def error(self, *arguments: str, exit_code: int) -> str:
        """Run kvctl and return the single line on stderr. Asserts that stdout is empty."""
        result = self(*arguments, exit_code=exit_code)
        assert result.stdout == ""
        lines: list[str] = result.stderr.splitlines()
        assert len(lines) == 1, lines
        return lines[0]


@pytest.fixture(scope="package")
def cluster() -> Iterator[ThreadedCluster]:
    with three_nodes() as running:
        yield running


@pytest.fixture
def ctl(cluster: ThreadedCluster) -> Iterator[Kvctl]:
    """A Kvctl for the shared cluster. The default keyspace is emptied before each test."""
    run = Kvctl(endpoints_of(cluster))
    run("delete-range", "--all", "--yes")
    yield run
