"""Cuts the power to the nodes' disk while clients write. Acknowledged writes were synced, so they must survive.

Three real processes store their data on one small ext4 file system, which is shut down without flushing its journal.
Like a power cut, this loses unsynced writes. SIGKILL does not, because the kernel keeps a dead process's writes.
"""

import asyncio
import random
from pathlib import Path

import pytest

from kvstore.base.limits import MIB
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.checked_load import Load
from tests.crash.small_disk import small_disk

CUTS = 3
DISK_BYTES = 4_096 * MIB  # sparse; a smaller one would count as nearly full


@pytest.mark.slow
@pytest.mark.parametrize("whole", [True, False], ids=["all-nodes", "one-node"])
async def test_power_cut_loses_nothing_that_was_acknowledged(tmp_path: Path, whole: bool) -> None:
    """If `whole` is true, all nodes use the failing disk. Otherwise only n1 does, and the others keep serving."""
    rng = random.Random(7)
    with small_disk(tmp_path, size_bytes=DISK_BYTES) as disk:
        on_disk = ("n1", "n2", "n3") if whole else ("n1",)
        disks = dict.fromkeys(on_disk, disk.path)
        async with (
            ProcessCluster(tmp_path, disks=disks, flags=("--flush-interval-ms", "300")) as cluster,
            cluster.client() as kv,
            Load(kv, pause=0.002) as load,
        ):
            for number in range(CUTS):
                await asyncio.sleep(rng.uniform(0.3, 1.0))
                disk.cut_power()
                # These nodes can no longer acknowledge writes. A node that hits the I/O error exits by itself.
                await asyncio.sleep(0.1)
                await asyncio.gather(*(cluster[name].kill() for name in on_disk))
                disk.unmount()
                disk.mount()
                await cluster.start(*on_disk)
                await cluster.wait_ready()
                await load.check()
                print(f"power cut {number + 1}: {load.summary()}")
            await load.stop()
            await load.check()
            assert load.outcomes.counters
            for name in on_disk:
                assert not [line for line in cluster[name].output() if "log records after" in line]
