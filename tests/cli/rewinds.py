"""A keyspace of its own for each test that rewinds or reads the past."""

import itertools
import time

import pytest

from kvstore.base.times import format_ms
from tests.cli.conftest import Kvctl, endpoints_of

_names = (f"rewind-{number}" for number in itertools.count())


def moment():
    """A time after every earlier write, and before every later one."""
    time.sleep(0.02)
    ms = int(time.time() * 1_000)
    time.sleep(0.02)
    return format_ms(ms)


def contents(kv):
    return {item.key: item.value for item in kv.scan()}


class Keyspace:
    def __init__(self, cluster, *options):
        self.name = next(_names)
        self.ctl = Kvctl(endpoints_of(cluster))
        self.ctl("keyspaces", "create", self.name, *options)
        self.kv = cluster.sync_client(keyspace=self.name, timeout=30)

    def arguments(self, to, *options):
        return "rewind", "--keyspace", self.name, "--prefix", "a/", "--to", to, *options

    def rewind(self, to, *options, exit_code=0):
        return self.ctl(*self.arguments(to, *options), exit_code=exit_code)

    def json(self, to, *options):
        return self.ctl.json(*self.arguments(to, *options))


@pytest.fixture
def keyspace(cluster):
    made = []

    def create(*options):
        made.append(Keyspace(cluster, *options))
        return made[-1]

    yield create
    for one in made:
        one.kv.close()
        one.ctl("keyspaces", "delete", one.name, "--yes", exit_code=None)
