"""Writes the same records to a log and a state in every run: python -m tests.storage.heap_process FOLDER STEP...

    write            fill both files with records of many sizes, and delete some
    write_unzeroed   the same, with LMDB opened as releases before 0.6 did
    defrag           defragment both
    repair           rewrite both, as after damage

After each step, the files are copied to a folder in FOLDER that has the step's number.
"""

import asyncio
import random
import shutil
import sys
from pathlib import Path

import lmdb

from kvstore.storage.file_check import repair_file
from kvstore.storage.protocol import LogWrite
from tests.storage.backends import LmdbBackend, durable, entries, stored
from tests.storage.conformance.records import flush, key, record

SIZES = [5, 6, 101, 700, 2_100, 4_001, 4_100, 9_000]  # odd and even; in a leaf, and in one or more overflow pages


async def write(disk):
    log, state, rng = disk.log(), disk.state(), random.Random(1)
    for turn in range(4):
        for number in rng.sample(range(400), 150):
            state.put(key(number) + b"x" * rng.choice([0, 1, 300, 600]), record(number, rng.choice(SIZES)))
        for number in rng.sample(range(400), 100):
            state.delete(key(number))
        await flush(state)
        batch = [one for index in range(1, 51) for one in entries(50 * turn + index, 1, size=rng.choice(SIZES))]
        await durable(lambda done, batch=batch: log.submit([LogWrite(1, entries=batch)], done))
        await stored(log)


async def main(folder, steps):
    disk, real_open = LmdbBackend(asyncio.get_running_loop(), folder / "disk"), lmdb.open
    for number, step in enumerate(steps):
        lmdb.open = real_open
        if step == "write_unzeroed":
            lmdb.open = lambda *arguments, **options: real_open(*arguments, **options | {"meminit": False})
        if step.startswith("write"):
            await write(disk)
        elif step == "defrag":
            await disk.log().defragment()
            await disk.state().defragment()
        else:
            assert all(repair_file(disk.folder / name, shared=False, known="a test") for name in ("log", "state"))
        disk.close()
        assert not disk.fatal
        shutil.copytree(disk.folder, folder / str(number), ignore=shutil.ignore_patterns("lock.mdb"))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2:]))
