"""A real Kubernetes API server and a real Patroni list both sites, and carry on after a switch without a restart."""

import json
import shutil
from pathlib import Path

import pytest

from kvstore.testing.polling import eventually
from kvstore.transport.certificates import make_ca, make_node
from tests.etcd.kube_apiserver import api_server, version
from tests.etcd.patroni import leader, two_members
from tests.standby.sites import site  # noqa: F401

MISSING = [name for name in ("kube-apiserver", "patroni", "pg_config") if not shutil.which(name)]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(500),
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

MAPS = "/api/v1/namespaces/default/configmaps"


@pytest.fixture
def sites(site):  # noqa: F811
    old, new = (site(name, etcd_listen=("127.0.0.1:0",), root_tokens=()) for name in "ab")
    old.archive_follow()
    new.standby_follow()
    new.await_role("standby")
    return old, new


def test_an_api_server_carries_on(sites):
    old, new = sites
    (certs := Path("certs")).mkdir()
    (ca := make_ca()).write(certs, "ca")
    make_node(ca, "node", ["127.0.0.1"]).write(certs, "node")
    command = f"kube-apiserver --etcd-servers=http://{old.etcd_address},http://{new.etcd_address}"
    with api_server(Path.cwd(), command) as api:
        before = api.create(MAPS, "before")
        old.demote()
        new.promote()
        eventually(lambda: api.status(f"{MAPS}/before") == 200, seconds=180)
        after = api.call(f"{MAPS}/before", {**before, "data": {"site": "b"}}, "PUT")
        assert version(after) > version(before)
        eventually(lambda: api.status(f"{MAPS}?resourceVersion={version(after)}") == 200, seconds=180)  # its cache
        with api.open(f"{MAPS}?watch=1&resourceVersion={version(api.call(MAPS))}") as stream:
            added = api.create(MAPS, "after")
            assert json.loads(stream.readline()) == {"type": "ADDED", "object": added}


def test_patroni_carries_on(sites):
    old, new = sites
    with two_members(old.etcd_address, new.etcd_address) as (a, b):
        a.start()
        a.await_role("primary")
        b.start()
        b.await_role("replica")
        holder = leader(old.etcd_address)
        old.demote()
        new.promote()
        assert leader(new.etcd_address) == holder
        a.await_result("create table smoke as select 1 as n", "SELECT 1")
        b.await_result("select count(*) from smoke", "1")
        a.await_role("primary")
        a.kill()
        b.await_role("primary")
        assert leader(new.etcd_address)[0] == b.name
