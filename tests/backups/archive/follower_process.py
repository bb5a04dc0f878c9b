"""`kvctl archive follow` as a process of its own."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive, NotRestorable
from kvstore.backups.backup.store import DirectoryStore

ROOT = "root-token-for-tests"
MAIN = """
import sys
from kvstore.cli.main import kvctl
from kvstore.remote.rest import Rest
url, closed = Rest.url, sys.argv.pop(1)
if closed:
    Rest.url = lambda self, _: url(self, closed)
kvctl(prog_name="kvctl")
"""


@pytest.fixture
def follow(tmp_path, monkeypatch):
    """Starts followers on ./arc. With `closed`, every discovered node has that address."""
    monkeypatch.chdir(tmp_path)

    def start(endpoints, *options, closed=""):
        log = stack.enter_context(Path("follower.log").open("ab"))  # noqa: SIM115
        command = [sys.executable, "-c", MAIN, closed, "archive", "follow", "arc", "--interval", "0.3", *options]
        process = subprocess.Popen(command, env={**os.environ, "KVCTL_ENDPOINTS": endpoints}, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start
    if (log := Path("follower.log")).exists():
        print(log.read_text())  # shown if the test failed


def contents(name="default"):
    archive = Archive(DirectoryStore(Path("arc")))
    try:
        rows = merge.records(archive, archive.resolve(name))
    except NotRestorable:
        return None
    return {row.key.decode(): (row.record.value.decode(), bool(row.ttl_ms)) for row in rows}
