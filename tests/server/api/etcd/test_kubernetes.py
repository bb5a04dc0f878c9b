"""A real kube-apiserver stores its objects in three nodes.

The checks share one API server and build on each other's objects, so they are the steps of one test.
"""

import asyncio
import json
import shutil

import pytest

from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing import ProcessCluster
from kvstore.testing.polling import eventually
from tests.server.api.etcd.kube_apiserver import api_server, version

MISSING = [name for name in ("kube-apiserver", "kubectl") if not shutil.which(name)]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")]

MAPS = "/api/v1/namespaces/smoke/configmaps"
EVENTS = "/api/v1/namespaces/smoke/events"
WIDGETS = "/apis/smoke.test/v1/namespaces/smoke/widgets"
FLAGS = (
    "--authorization-mode=RBAC --etcd-compaction-interval=10s --event-ttl=3s "
    "--disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook"
)


def check_kubectl(api):
    def configmap(verb, *arguments):
        return api.kubectl("--namespace=smoke", verb, "configmap", "one", *arguments)

    api.kubectl("create", "namespace", "smoke")
    configmap("create", "--from-literal=v=1")
    api.call(MAPS, {"metadata": {"name": "one"}}, status=409)
    configmap("patch", "-p", '{"data": {"v": "2"}}')
    assert configmap("get", "-o", "jsonpath={.data.v}") == "2"
    configmap("delete")
    assert api.status(f"{MAPS}/one") == 404


def check_that_a_stale_update_conflicts(api):
    old = api.create(MAPS, "stale")
    new = api.call(f"{MAPS}/stale", {**old, "data": {"v": "1"}}, "PUT")
    assert version(new) > version(old)
    assert api.call(f"{MAPS}/stale", {**old, "data": {"v": "2"}}, "PUT", status=409)["reason"] == "Conflict"
    api.call(f"{MAPS}/stale", method="DELETE")


def check_that_pages_share_a_snapshot(api):
    names = [f"page-{number:02}" for number in range(25)]
    for name in names:
        api.create(MAPS, name)
    page = api.call(f"{MAPS}?limit=10")
    assert page["metadata"]["remainingItemCount"] == 15
    api.call(f"{MAPS}/page-20", method="DELETE")
    api.create(MAPS, "page-99")
    items = page["items"]
    for _ in range(2):
        page = api.call(f"{MAPS}?limit=10&continue={page['metadata']['continue']}")
        items += page["items"]
    assert [item["metadata"]["name"] for item in items] == names
    assert "continue" not in page["metadata"]


def check_a_watch_from_a_version(api):
    start = version(api.call(MAPS))
    added = api.create(MAPS, "watched")
    changed = api.call(f"{MAPS}/watched", {**added, "data": {"v": "1"}}, "PUT")
    with api.open(f"{MAPS}?watch=1&resourceVersion={start}") as stream:
        api.call(f"{MAPS}/watched", method="DELETE")
        events = [json.loads(stream.readline()) for _ in range(3)]
    assert [event["type"] for event in events] == ["ADDED", "MODIFIED", "DELETED"]
    assert [version(event["object"]) for event in events[:2]] == [version(added), version(changed)]


def check_a_list_of_a_quiet_resource(api):
    """The revision rises without an event for ConfigMaps, so their cache has to ask its watch for progress."""
    elsewhere = api.create("/api/v1/namespaces", "elsewhere")
    page = api.call(f"{MAPS}?limit=10")
    assert version(page) >= version(elsewhere)
    api.call(f"{MAPS}?limit=10&continue={page['metadata']['continue']}")


def check_a_custom_resource(api):
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}}
    spec = {
        "group": "smoke.test",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "widgets.smoke.test", spec=spec)
    eventually(lambda: api.status(WIDGETS) == 200)
    api.create(WIDGETS, "w", apiVersion="smoke.test/v1", kind="Widget", size=7)
    assert [item["size"] for item in api.call(WIDGETS)["items"]] == [7]


def check_expiry_and_compaction(api):
    api.create(EVENTS, "brief", involvedObject={"namespace": "smoke"})
    eventually(lambda: api.status(f"{EVENTS}/brief") == 404)
    old = version(api.create(MAPS, "old"))
    eventually(lambda: api.status(f"{EVENTS}?resourceVersion={old}&resourceVersionMatch=Exact") == 410)


def check_the_largest_configmap(api):
    name, data = "n" * 253, {"v": "x" * 2**20}
    api.create(MAPS, name, data=data)
    assert api.call(f"{MAPS}/{name}")["data"] == data


def use_kubernetes(folder, address):
    command = f"kube-apiserver --etcd-servers=http://{address} {FLAGS}"
    with api_server(folder, command) as api:
        check_kubectl(api)
        check_that_a_stale_update_conflicts(api)
        check_that_pages_share_a_snapshot(api)
        check_a_watch_from_a_version(api)
        check_a_list_of_a_quiet_resource(api)
        check_a_custom_resource(api)
        check_expiry_and_compaction(api)
        before = api.call(MAPS)["items"]
    with api_server(folder, command) as api:
        assert api.call(MAPS)["items"] == before
        eventually(lambda: api.status(f"{WIDGETS}/w") == 200)
        check_a_watch_from_a_version(api)
        check_the_largest_configmap(api)


@pytest.mark.timeout(400)
async def test_an_api_server_works_and_restarts(tmp_path):
    (certs := tmp_path / "certs").mkdir()
    (ca := make_ca()).write(certs, "ca")
    make_node(ca, "node", ["127.0.0.1"]).write(certs, "node")
    async with ProcessCluster(tmp_path, etcd=["etcd"]) as cluster:
        await asyncio.to_thread(use_kubernetes, tmp_path, cluster.etcd_address("n2"))
