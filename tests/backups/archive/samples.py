"""Ready-made archives, and a cluster to restore them into."""

import itertools
from pathlib import Path

import pytest

from kvstore.backup_format.frames import LeaseGrant
from kvstore.backups.archive import cuts
from kvstore.backups.backup.store import DirectoryStore, put
from kvstore.base.times import format_ms
from kvstore.testing.local_cluster import FreePort, ThreadedCluster
from tests.backups.archive.handmade import STEP_MS, Handmade
from tests.backups.backup.pieces import NOW_MS
from tests.cli.conftest import Kvctl

HOUR_MS = 3_600_000
NAMES = (f"ks{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running:
        yield running


@pytest.fixture
def ctl(cluster):
    return Kvctl(cluster.endpoints[0])


@pytest.fixture
def made(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Handmade(DirectoryStore(Path("arc")))


@pytest.fixture
def offline():
    """For errors that must come before any request."""
    port = FreePort.take()
    yield Kvctl(port.address)
    port.close()


def at(step):
    return format_ms(NOW_MS + int(step * STEP_MS))


def build(store, archive="a1"):
    made, value = Handmade(store, archive), archive.encode()
    made.set_cluster(NOW_MS + 1, settings={"rebalance": False})
    shop = made.keyspace()
    shop.add({b"a": value, b"b": (value, 90_000, 0), b"x": value}, bounds=[b"m"])
    shop.add({b"a": None, b"c": (value, 0, 7)}, leases=[LeaseGrant(7, 5_000, "me")])
    shop.merge()
    shop.add({b"d": value, b"b": None, b"e": (value, 9, 0)}, leases=[LeaseGrant(7, 5_000, "me")])
    idle = cuts.IdleRecord(format=1, archive=archive, time_ms=NOW_MS, unchanged={shop.info.series: (3, NOW_MS)})
    put(store, cuts.idle_name(cuts.sealed(idle)), cuts.encode(cuts.sealed(idle)))
    return shop


GOLDEN = Path(__file__).parent / "golden"
