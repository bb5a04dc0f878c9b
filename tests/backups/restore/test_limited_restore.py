"""A restore into a keyspace that has a rate limit or is suspended."""

import asyncio
from unittest.mock import Mock

import pytest

from jepsen.sim.loop import simulated
from kvstore.backups.restore import upload as restore_upload
from kvstore.client import SyncClient
from kvstore.remote.failure import CommandFailed, from_problem
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

KEYS, LEASES = 60, 10


@pytest.fixture
def ctl(tmp_path, monkeypatch):
    """The backup `b` holds leased keys, and the keyspace `copy` is empty."""
    monkeypatch.chdir(tmp_path)
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        with SyncClient(cluster.endpoints) as kv:
            leases = [kv.grant_lease(600) for _ in range(LEASES)]
            for number in range(KEYS):
                kv.put(f"k{number:02}", "v", lease=leases[number % LEASES])
        ctl("backup", "b", "--only", "default")
        ctl("keyspaces", "create", "copy")
        yield ctl


@pytest.mark.slow
def test_leased_keys_are_restored_under_a_rate_limit(ctl, monkeypatch):
    monkeypatch.setattr(restore_upload, "STUCK_SECONDS", 10.0)
    ctl("keyspaces", "set", "copy", "--rate-limit", "30")
    said = ctl("restore", "b", "--as", "copy").stderr
    assert said.count("kvctl keyspaces set copy --rate-limit") == 1
    ctl("restore", "b", "--as", "copy")  # begins while the keyspace is at its limit
    ctl("keyspaces", "set", "copy", "--rate-limit", "0")
    with SyncClient(ctl.endpoints, keyspace="copy") as kv:
        assert [len(kv.lease_info(one.id, keys=True).keys) for one in kv.leases()] == [KEYS // LEASES] * LEASES


def test_a_suspended_keyspace_is_named_before_anything_is_written(ctl):
    ctl("keyspaces", "set", "copy", "--suspend")
    said = ctl("restore", "b", "--as", "copy", exit_code=1).stderr
    assert "keyspace copy is suspended" in said and "keyspaces set copy --resume" in said
    ctl("keyspaces", "set", "copy", "--resume")
    assert ctl.json("restore", "b", "--as", "copy")["records"] == KEYS


@simulated
async def test_a_request_is_given_up_only_without_progress():
    loop, stuck = asyncio.get_running_loop(), restore_upload.STUCK_SECONDS

    def refused_for(seconds, *, announced):
        end = loop.time() + seconds

        async def attempt():
            if loop.time() < end:
                problem = {"code": "OVERLOADED", "reason": "rate_limited", "retry_after_ms": int(1_000 * announced)}
                raise from_problem(429, problem, reading=False)
            return "done"

        return uploader.retry(attempt)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restore_upload, "time", Mock(monotonic=loop.time))
        uploader = restore_upload.Uploader(Mock(), Mock(), "default")
        assert await refused_for(3 * stuck, announced=3 * stuck) == "done"
        in_turn = [refused_for(number * stuck / 2, announced=1) for number in range(8)]
        assert await asyncio.gather(*in_turn) == ["done"] * 8
        with pytest.raises(CommandFailed):
            await refused_for(2 * stuck, announced=1)
