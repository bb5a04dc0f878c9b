"""A backup or restore that cannot reach a keyspace names it once while it waits, and then gives up."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from jepsen.sim.loop import simulated
from kvstore.backups.backup import run
from kvstore.backups.restore import upload as restore_upload
from kvstore.base.errors import Unavailable
from kvstore.remote.failure import CommandFailed


@simulated
async def test_a_backup(monkeypatch):
    loop, said = asyncio.get_running_loop(), []
    began = loop.time()
    monkeypatch.setattr(run, "time", Mock(monotonic=loop.time))
    monkeypatch.setattr(run.Fetcher, "fetch", AsyncMock(side_effect=Unavailable("no leader")))
    cluster = AsyncMock(**{"keyspaces.return_value": [SimpleNamespace(name="one", number=7)]})
    cluster.take.side_effect = Unavailable("no leader")
    destination = Mock(**{"store.read.side_effect": FileNotFoundError})

    def on_wait(reason):
        said.append((round(loop.time() - began), reason))

    with pytest.raises(run.Stuck, match="for 60 s: keyspace one: no leader"):
        await run.BackupRun(cluster, destination, Mock(), bytes_per_second=0, compress=False, on_wait=on_wait).run()
    assert said == [(5, "keyspace one: retrying for up to 60 s: no leader")]


@simulated
async def test_a_restore(monkeypatch, capsys):
    monkeypatch.setattr(restore_upload, "time", Mock(monotonic=asyncio.get_running_loop().time))
    uploader, refusal = restore_upload.Uploader(Mock(), Mock(), "one"), CommandFailed("UNAVAILABLE", "no leader")

    assert await uploader.retry(AsyncMock(side_effect=[refusal, refusal, "done"])) == "done"
    assert capsys.readouterr().err == ""
    with pytest.raises(CommandFailed, match="no leader"):
        await uploader.retry(AsyncMock(side_effect=refusal))
    assert capsys.readouterr().err == "keyspace one: retrying for up to 60 s: no leader\n"
