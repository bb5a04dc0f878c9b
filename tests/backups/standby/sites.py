"""Real clusters that share the archive ./arc, with their followers and appliers as processes."""

import os
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.backups.archive.follower_process import ROOT
from tests.cli.conftest import Kvctl

INTERVAL = "0.3"


class Site:
    """Calling it runs kvctl. `archive` is the URL with its options."""

    def __init__(self, name, cluster, stack, archive):
        self.name, self.cluster, self.archive, self._stack = name, cluster, archive, stack
        self.ctl = Kvctl(",".join(cluster.endpoints))
        self.json = self.ctl.json

    def __call__(self, *arguments, **options):
        return self.ctl(*arguments, **options)

    def client(self, **options):
        return SyncClient(self.cluster.endpoints, token=ROOT, **options)

    @property
    def etcd_address(self):
        return self.cluster._cluster.etcd_address()

    def start(self, *arguments, program="kvctl"):
        log = self._stack.enter_context(Path(f"{self.name}.log").open("ab"))  # noqa: SIM115
        command = [sys.executable, "-c", f"from kvstore.cli.main import {program}; {program}()", *arguments]
        process = subprocess.Popen(command, env={**os.environ, "KVCTL_ENDPOINTS": self.ctl.endpoints}, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def archive_follow(self):
        return self.start("archive", "follow", *self.archive, "--interval", INTERVAL)

    def standby_follow(self, *options):
        return self.start("standby", "follow", *self.archive, "--interval", INTERVAL, *options)

    def cut(self, *options):
        return self.json("archive", "cut", *self.archive, *options)["cuts"]

    def demote(self):
        return self.json("standby", "demote", *self.archive)

    def promote(self, *options):
        return self.json("standby", "promote", *self.archive, *options)

    def refusal(self, command, *options):
        """The last line of a standby command that must fail."""
        return self("standby", command, *self.archive, *options, exit_code=1).stderr.splitlines()[-1]

    def status(self):
        return self.json("standby", "status")

    def await_role(self, role):
        eventually(lambda: self.status()["role"] == role, seconds=60)

    def await_cuts(self, cuts):
        """Until the standby has these, as `cut` returns them, or later ones."""

        def has_them():
            rows = {row["name"]: row for row in self.status()["keyspaces"] if row["state"] == "whole"}
            return rows.keys() == cuts.keys() and all(
                rows[name]["cut"].get("number", 0) >= cuts[name]["number"] for name in cuts
            )

        eventually(has_them, seconds=60)

    def contents(self):
        """By keyspace and key: the record."""
        found = {}
        for row in self.json("keyspaces"):
            with self.client(keyspace=row["name"]) as kv:
                found[row["name"]] = {
                    one.key: (one.value, one.mod_revision, one.create_revision, one.version) for one in kv.scan()
                }
        return found


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Starts a site."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)

    def start(name, nodes=1, archive=("arc",), **settings):
        cluster = stack.enter_context(ThreadedCluster(nodes, **{"root_tokens": (ROOT,), **settings}))
        return Site(name, cluster, stack, archive)

    with ExitStack() as stack:
        yield start
    for log in sorted(Path().glob("*.log")):
        print(log.name, log.read_text(), sep="\n")  # shown if the test failed


def http(url, path, body=None, token=ROOT, method=None):
    request = urllib.request.Request(url + path, body, {"Authorization": f"Bearer {token}"}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=10) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def end(process):
    process.kill()
    process.wait()
