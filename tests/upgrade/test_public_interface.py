"""Every name, argument, flag, route, JSON field and metric of the earlier releases is still offered."""

import os
import re
import subprocess
import sys

import aiohttp
import pytest

from kvstore.testing.process_cluster import ProcessCluster
from tests.upgrade import public_names
from tests.upgrade.programs import VERSIONS, program_of

pytestmark = pytest.mark.slow


def test_python_names_and_flags():
    of_0_2, of_0_3, of_0_4, of_0_5, new = (
        set(subprocess.check_output([sys.executable, public_names.__file__], env=os.environ | program).splitlines())
        for program in (*map(program_of, VERSIONS), {})
    )
    assert b"kvctl put" in of_0_2
    assert b"kvctl watch" in of_0_3
    assert b"kvctl archive" in of_0_4
    assert b"kvctl bundle" in of_0_5
    assert (of_0_2 | of_0_3 | of_0_4 | of_0_5) - new == set()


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
    async with cluster, aiohttp.ClientSession() as http, http.get(f"http://{cluster.endpoints[0]}/metrics") as response:
        names = set(re.findall(r"# TYPE (kvstore_.*)", await response.text()))
        for path in ("/openapi.json", "/v1/status", "/v1/shards", "/v1/routes", "/v1/limits"):
            names.update(field_paths(await cluster.get("n1", path), path))
    return names


async def test_routes_fields_and_metrics(tmp_path):
    new = await http_names(tmp_path / "new", {})
    for release in VERSIONS:
        old = await http_names(tmp_path / f"{release}-nodes", program_of(release))
        assert "/v1/status.cluster_id" in old
        assert old - new == set()
