"""The names, arguments, flags, routes, JSON fields and metrics of the previous release remain, unless listed here."""

import os
import re

import pytest

from kvstore.testing.process_cluster import ProcessCluster
from tests.upgrade import public_names
from tests.upgrade.clusters import python
from tests.upgrade.programs import PREVIOUS, environment_of, program_of

pytestmark = pytest.mark.slow

REMOVED = (
    "kvstore.client.NodeTooOld",
    "kvstore.recipes.ConsumerLoop.__init__",
    "kvstore.recipes.View.__init__",
    "Node.host",
    "Node.make_gossip(host)",
    "Node.wait_stopped",
    "kvstore.testing.ProcessCluster.wait_replicated",
)
"""With their members. One that the manual of that release shows needs an upgrade step in the changelog."""


def missing(old, new):
    return sorted(name for name in old - new if not name.startswith(REMOVED))


async def test_python_names_and_flags():
    old, new = [
        set((await python(environment, public_names.__file__)).splitlines())
        for environment in (environment_of(PREVIOUS), os.environ)
    ]
    assert {"kvctl standby promote", "kvstore.workflows.Workflows.schedule(cron)"} <= old
    assert missing(old, new) == []


def field_paths(value, path):
    yield path
    if isinstance(value, dict):
        for name in value.keys() - {"description", "summary"}:
            yield from field_paths(value[name], f"{path}.{name}")
    elif isinstance(value, list):
        for item in value:
            yield from field_paths(item, path)


async def http_names(folder, program):
    folder.mkdir()
    cluster = ProcessCluster(folder, nodes=1)
    cluster["n1"].surroundings = program
    async with cluster:
        names = set(re.findall(r"# TYPE (kvstore_.*)", (await cluster.ask("n1", "GET", "/metrics")).decode()))
        for path in ("/openapi.json", "/v1/status", "/v1/shards", "/v1/routes", "/v1/limits"):
            names.update(field_paths(await cluster.get("n1", path), path))
    return names


async def test_routes_fields_and_metrics(tmp_path):
    old, new = await http_names(tmp_path / "old", program_of(PREVIOUS)), await http_names(tmp_path / "new", {})
    assert "/v1/status.cluster_id" in old
    assert missing(old, new) == []
