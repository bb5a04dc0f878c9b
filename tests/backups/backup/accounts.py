"""A cluster with transfers between accounts, and a hook that runs in the middle of its backup."""

import itertools
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from kvstore.backups.backup import fetch
from kvstore.backups.backup.run import BackupRun
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

NUMBERS = itertools.count()
ACCOUNTS = [bytes([letter]) for letter in b"abcdefghi"]


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running:
        yield running


class Bank:
    """A keyspace of three shards, without history."""

    def __init__(self, cluster, name):
        self.cluster, self.name, self.ctl = cluster, name, Kvctl(cluster.endpoints[0])
        self.ctl("keyspaces", "create", name, "--history", "0")
        self.kv = cluster.sync_client(keyspace=name, timeout=30)
        self.kv.put_many(dict.fromkeys(ACCOUNTS, "100"))
        self.split("d")
        self.split("g")

    def shard_of(self, key):
        return str([route.id for route in self.kv.routes() if route.start <= key.encode()][-1])

    def split(self, key):
        self.ctl("shards", "split", self.shard_of(key), "--at", key)

    def back_up(self, *flags):
        return json.loads(self.ctl("backup", "b", "--only", self.name, "-o", "json", *flags).stdout)

    def restored(self):
        self.ctl("restore", "b", "--as", self.name + "-copy")
        return self.cluster.sync_client(keyspace=self.name + "-copy", timeout=30)

    def transfer(self, source, target):
        def move(txn):
            txn.put(source, str(int(txn.get(source)) - 1))
            txn.put(target, str(int(txn.get(target)) + 1))

        self.kv.transact(move, timeout=30)

    @contextmanager
    def busy(self):
        stop = threading.Event()

        def work(rng):
            while not stop.is_set():
                self.transfer(*rng.sample(ACCOUNTS, 2))

        with ThreadPoolExecutor(4) as pool:
            workers = [pool.submit(work, random.Random(seed)) for seed in range(4)]
            try:
                yield
            finally:
                stop.set()
        for worker in workers:
            worker.result()


@pytest.fixture
def bank(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    made = Bank(cluster, "k" + str(next(NUMBERS)))
    with made.kv:
        yield made


@pytest.fixture
def after_first_piece(monkeypatch):
    """A list of coroutine functions, which get the backup's run."""
    actions, runs, keep, persist = [], [], BackupRun._keep, fetch.Fetcher._persist

    def kept(run, piece):
        runs.append(run)
        keep(run, piece)

    async def before_a_piece(*arguments):
        while actions and runs:
            await actions.pop()(runs[-1])
        return await persist(*arguments)

    monkeypatch.setattr(fetch, "STREAMS_PER_KEYSPACE", 1)
    monkeypatch.setattr(fetch.Fetcher, "_persist", before_a_piece)
    monkeypatch.setattr(BackupRun, "_keep", kept)
    return actions
