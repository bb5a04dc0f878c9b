"""A real Kubernetes API server and a real Patroni list both sites, and carry on after a switch and back."""

import json
import shutil
from pathlib import Path

import pytest

from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing.polling import eventually
from tests.backups.standby.sites import site  # noqa: F401
from tests.server.api.etcd.kube_apiserver import api_server, version
from tests.server.api.etcd.patroni import leader, two_members

MISSING = [name for name in ("kube-apiserver", "patroni", "pg_config") if not shutil.which(name)]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(800),
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

MAPS = "/api/v1/namespaces/default/configmaps"


@pytest.fixture
def sites(site):  # noqa: F811
    old, new = (site(name, etcd_listen=("127.0.0.1:0",), root_tokens=()) for name in "ab")
    old("put", "key", "1")
    old.cut()
    for one in (old, new):
        one.standby_follow("--and-archive")
    new.await_role("standby")  # until then, a client could write to it
    return old, new


def switch(old, new):
    eventually(lambda: new.status()["promotable"], seconds=90)
    new.promote("--check")
    old.demote()
    assert new.promote()["complete"]


def test_an_api_server_carries_on(sites):
    (certs := Path("certs")).mkdir()
    (ca := make_ca()).write(certs, "ca")
    make_node(ca, "node", ["127.0.0.1"]).write(certs, "node")
    command = f"kube-apiserver --etcd-servers=http://{sites[0].etcd_address},http://{sites[1].etcd_address}"
    with api_server(Path.cwd(), command) as api:
        kept, names = api.create(MAPS, "kept"), {"kept"}
        for old, new in (sites, sites[::-1]):
            switch(old, new)
            kept = change_and_watch(api, kept, f"on-{new.name}")
            names.add(f"on-{new.name}")
            assert {one["metadata"]["name"] for one in api.call(MAPS)["items"]} == names


def change_and_watch(api, before, name):
    eventually(lambda: api.status(f"{MAPS}/kept") == 200, seconds=180)
    assert api.call(f"{MAPS}/kept") == before
    after = api.call(f"{MAPS}/kept", {**before, "data": {"site": name}}, "PUT")
    assert version(after) > version(before)
    eventually(lambda: api.status(f"{MAPS}?resourceVersion={version(after)}") == 200, seconds=180)  # its cache
    with api.open(f"{MAPS}?watch=1&resourceVersion={version(api.call(MAPS))}") as stream:
        added = api.create(MAPS, name)
        assert json.loads(stream.readline()) == {"type": "ADDED", "object": added}
    return after


def test_patroni_carries_on(sites):
    first, second = sites
    with two_members(first.etcd_address, second.etcd_address) as (a, b):
        a.start()
        a.await_role("primary")
        b.start()
        b.await_role("replica")
        holder = leader(first.etcd_address)
        for old, new in (sites, sites[::-1]):
            switch(old, new)
            assert leader(new.etcd_address) == holder
            a.await_result(f"create table on_{new.name} as select 1 as n", "SELECT 1")
            b.await_result(f"select count(*) from on_{new.name}", "1")
            a.await_role("primary")
        a.kill()
        b.await_role("primary")
        assert leader(first.etcd_address)[0] == b.name
