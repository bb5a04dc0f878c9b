"""Tests a node whose disk filled up while it was down.

The files of a killed node are copied to a small file system, where the reserve file is the only reclaimable space.
"""

import asyncio
import shutil
from pathlib import Path

from kvstore.base.limits import KIB, MIB
from kvstore.node import Node
from kvstore.server.config.node import NodeConfig
from kvstore.storage.directory import DataDirectory
from kvstore.storage.disk_watch import RESERVE
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.protocol import LogWrite
from tests.storage.backends import durable, entries
from tests.storage.small_fs import small_file_system


async def test_the_reserve_is_given_up_before_the_log_needs_room(tmp_path: Path) -> None:
    """At startup, entries that are only in the journal are written to LMDB, which needs space."""
    directory = DataDirectory.open(tmp_path / "data")
    log = LmdbLogStore.open_in(directory, loop=asyncio.get_running_loop(), on_fatal=print)
    await durable(lambda done: log.submit([LogWrite(1, entries=entries(1, 60, size=100 * KIB))], done))
    with small_file_system(tmp_path / "fs", mebibytes=64) as disk:
        data = disk.mount_point / "data"
        shutil.copytree(directory.path, data)
        log.close()
        directory.close()
        (data / RESERVE).write_bytes(bytes(16 * MIB))
        disk.fill(leave_bytes=0)
        node = Node(NodeConfig(name="n1", data=data, reserve_bytes=16 * MIB))
        stores = node.open_stores()
        assert stores.log.open_group(1, verify_from=0).last_index() == 60
        assert not (data / RESERVE).exists()
        await node.exits.aclose()
