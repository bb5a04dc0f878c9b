"""Files contain what was stored, and no other part of the process's memory.

With MALLOC_PERTURB_, glibc fills memory with one byte when it is freed, and with its complement when it is allocated.
"""

import json
import os
import platform
import resource
import signal
import subprocess
import sys
import urllib.request
from base64 import b64decode, b64encode
from pathlib import Path

import pytest

from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from tests.cli.serve_process import ENVIRONMENT, WAIT_SECONDS, running

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc's MALLOC_PERTURB_")

ROOT = Path(__file__).parents[2]
KVCTL = "from kvstore.cli.main import kvctl; kvctl()"
FILL = 0xA5
RUN_BYTES = 8  # too long to occur in a checksum or an id by chance


def filled_heap(byte):
    """Python's own allocator and glibc's thread cache would both hand out memory without filling it."""
    return {"MALLOC_PERTURB_": str(byte), "PYTHONMALLOC": "malloc", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}


def files_that_depend_on_the_heap(folder, engine, *steps):
    """For each step, the files that differ between two processes with different bytes in their heaps."""
    for byte in (FILL, FILL + 1):
        variables = ENVIRONMENT | filled_heap(byte) | {"LMDB_DEFAULT_LIB_VERSION": str(engine), "PYTHONHASHSEED": "0"}
        command = [sys.executable, "-m", "tests.storage.heap_process", folder / str(byte), *steps]
        subprocess.run(command, env=variables, cwd=ROOT, check=True)
    found = []
    for number in range(len(steps)):
        one, other = (folder / str(byte) / str(number) for byte in (FILL, FILL + 1))
        names = sorted(str(path.relative_to(one)) for path in one.glob("*/*"))
        assert {"log/data.mdb", "log/journal-0", "state/data.mdb"} <= set(names)
        found.append([name for name in names if (one / name).read_bytes() != (other / name).read_bytes()])
    return found


@pytest.mark.slow
@pytest.mark.parametrize("engine", [0, 1])
def test_no_byte_of_a_store_depends_on_the_heap(tmp_path, engine):
    """The last two steps show that the comparison finds what earlier releases left, and that defrag removes it."""
    found = files_that_depend_on_the_heap(tmp_path, engine, "write", "defrag", "repair", "write_unzeroed", "defrag")
    assert found == [[], [], [], ["log/data.mdb", "state/data.mdb"], []]


def kvctl(url, *arguments):
    return [sys.executable, "-c", KVCTL, "--endpoints", url, *map(str, arguments)]


def post(url, body):
    with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=30) as response:
        return response.read()


@pytest.mark.slow
def test_the_heap_reaches_no_file_of_a_node_and_no_copy_of_its_data(tmp_path, monkeypatch):
    for name, value in filled_heap(FILL).items():
        monkeypatch.setitem(ENVIRONMENT, name, value)
    etcd = f"127.0.0.1:{free_port()}"
    flags = "--name", "n1", "--data", str(tmp_path / "n1"), "--reserve-bytes", "0", "--flush-interval-ms", "100"
    with running(*flags, "--etcd-listen", etcd) as (node, url):
        for number in range(60):
            pair = {"key": b"key%d" % (number % 50), "value": b"v" * (number * 977 % 9_000)}
            post(f"http://{etcd}/v3/kv/put", {name: b64encode(data).decode() for name, data in pair.items()})
        parts = post(f"http://{etcd}/v3/maintenance/snapshot", {}).splitlines()
        (tmp_path / "etcd.db").write_bytes(b"".join(b64decode(json.loads(part)["result"]["blob"]) for part in parts))
        subprocess.run(kvctl(url, "backup", "--no-compress", tmp_path / "backup.tar"), env=ENVIRONMENT, check=True)
        node.terminate()
        assert node.wait() == 0
    files = {str(path.relative_to(tmp_path)): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert all(b"v" * 8_000 in files[name] for name in ("etcd.db", "backup.tar", "n1/state/data.mdb"))
    runs = [bytes([byte]) * RUN_BYTES for byte in (FILL, FILL ^ 0xFF)]
    assert [name for name, content in files.items() if any(run in content for run in runs)] == []


@pytest.mark.slow
def test_a_node_and_the_archive_follower_write_no_core_dump(tmp_path, monkeypatch, request):
    limits = resource.getrlimit(resource.RLIMIT_CORE)
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_CORE, limits))
    resource.setrlimit(resource.RLIMIT_CORE, (limits[1], limits[1]))
    monkeypatch.chdir(tmp_path)
    with (
        running("--name", "n1", "--data", "n1", "--reserve-bytes", "0") as (node, url),
        subprocess.Popen(kvctl(url, "archive", "follow", "archive"), env=ENVIRONMENT) as follower,
    ):
        try:
            eventually((tmp_path / "archive").exists, seconds=WAIT_SECONDS)
            for process in (follower, node):
                assert resource.prlimit(process.pid, resource.RLIMIT_CORE)[0] == 0
                assert int(Path(f"/proc/{process.pid}/coredump_filter").read_text(), 16) == 0
                process.send_signal(signal.SIGSEGV)
                assert process.wait() == -signal.SIGSEGV
        finally:
            follower.kill()
    assert sorted(os.listdir(tmp_path)) == ["archive", "n1"]
