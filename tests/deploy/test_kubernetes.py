"""The chart and the manifest on a real control plane, under the restricted Pod Security level.

There is no kubelet: local_pods.py runs the containers' commands. The monitoring CRDs are stand-ins without a schema.
"""

import json
import secrets
import ssl
import subprocess
import urllib.request

import pytest
import yaml

from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from kvstore.transport.certificates import make_ca, make_node
from tests.deploy.chart import MANIFEST, ROOT, ZONE, needs
from tests.deploy.control_plane import PROGRAMS, ControlPlane, fetch
from tests.deploy.local_pods import LocalPods, address_of

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("kubernetes"), needs(*PROGRAMS)]

RELEASE_0_3 = "ff1b9b3b"
MACHINES = {"a1": "a", "a2": "a", "a3": "a", "b1": "b", "b2": "b", "c1": "c", "c2": "c", "bare": None}
ALLOCATABLE = {"cpu": "64", "memory": "64Gi", "pods": "100"}


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with ControlPlane(tmp_path_factory.mktemp("kubernetes") / "plane") as plane:
        plane.start()
        for name, zone in MACHINES.items():
            labels = {"kubernetes.io/hostname": name, "pool": "large" if zone in ("a", "b") else "small"}
            metadata = {"name": name, "labels": labels | ({ZONE: zone} if zone else {})}
            plane.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": {"allocatable": ALLOCATABLE}})
        for number in range(30):
            disk = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
            plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": f"disk-{number}"}, "spec": disk})
        for kind in ("PodMonitor", "PrometheusRule"):
            schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
            spec = {
                "group": "monitoring.coreos.com",
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            }
            definition = {"metadata": {"name": f"{kind.lower()}s.monitoring.coreos.com"}, "spec": spec}
            plane.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        yield plane


@pytest.fixture
def namespace(plane):
    name = f"db-{secrets.token_hex(4)}"
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
    for made in ("serviceaccounts/default", "configmaps/kube-root-ca.crt"):
        eventually(lambda made=made: plane.request("GET", f"/api/v1/namespaces/{name}/{made}")[0] == 200)
    return name


@pytest.fixture
def local(plane, tmp_path):
    with LocalPods(plane, tmp_path) as local:
        yield local


def scheduled(plane, namespace, count, name="kvstore"):
    def found():
        pods = [pod for pod in plane.pods(namespace, name) if "nodeName" in pod["spec"]]
        return len(pods) == count and pods

    return eventually(found, what=f"{count} pods of {name} are scheduled")


def zones_of(pods):
    return sorted(MACHINES[pod["spec"]["nodeName"]] for pod in pods)


def set_status(plane, pod, **status):
    path = "/api/v1/namespaces/{namespace}/pods/{name}/status".format(**pod["metadata"])
    plane.call("PATCH", path, {"status": status})


def test_the_released_manifest_upgrades_to_the_new_one_and_then_to_the_chart(plane, namespace):
    def identities():
        paths = ("/apis/apps/v1/namespaces/{}/statefulsets/kvstore", "/api/v1/namespaces/{}/services/kvstore")
        return [plane.call("GET", path.format(namespace))["metadata"]["uid"] for path in paths]

    def variables(manifest):
        *_, stateful_set = yaml.safe_load_all(manifest)
        return {one["name"]: one for one in stateful_set["spec"]["template"]["spec"]["containers"][0]["env"]}

    show = ["git", "show", f"{RELEASE_0_3}:{MANIFEST.relative_to(ROOT)}"]
    released, new = subprocess.check_output(show, cwd=ROOT, text=True), MANIFEST.read_text()
    apply = f"apply --namespace={namespace} --validate=strict -f -"
    plane.kubectl(apply, released).check_returncode()
    before = identities()
    applied = plane.kubectl(apply, new)
    assert (applied.returncode, applied.stderr) == (0, "")
    assert "updates to statefulset spec" in plane.kubectl(apply, new.replace("20Gi", "30Gi")).stderr
    assert "PodSecurity" in plane.kubectl(apply, new.replace("runAsNonRoot: true", "runAsNonRoot: false")).stderr
    plane.kubectl(f"scale --namespace={namespace} statefulset/kvstore --replicas=4").check_returncode()
    adopt = ("--take-ownership", "--force-conflicts")
    with plane.installing(namespace, {}, *adopt) as helm:
        assert "install with replicas=4" in helm.communicate()[0]
    plane.install(namespace, {"replicas": 4}, *adopt)
    assert identities() == before
    assert variables(released).items() <= variables(new).items(), "names, addresses and directories stay"


def test_pods_spread_over_zones_and_only_ready_ones_serve_clients(plane, namespace):
    def endpoints(service):
        path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        slices = plane.call("GET", f"{path}?labelSelector=kubernetes.io/service-name={service}")["items"]
        return sum(endpoint["conditions"]["ready"] for one in slices for endpoint in one["endpoints"] or ())

    def evict(pod):
        name = pod["metadata"]["name"]
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return plane.request("POST", f"/api/v1/namespaces/{namespace}/pods/{name}/eviction", body)[0]

    def budget():
        return plane.call("GET", f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/kvstore")["status"]

    def set_ready(number, ready):
        conditions = [{"type": "Ready", "status": str(ready)}]
        address = f"192.0.2.{number + 1}"
        set_status(plane, pods[number], phase="Running", podIP=address, podIPs=[{"ip": address}], conditions=conditions)

    plane.install(namespace, {"replicas": 6})
    pods = scheduled(plane, namespace, 6)
    assert zones_of(pods) == list("aabbcc")
    for number in range(6):
        set_ready(number, ready=number > 0)
    eventually(lambda: (endpoints("kvstore"), endpoints("kvstore-client"), budget()["currentHealthy"]) == (6, 5, 5))
    assert evict(pods[1]) == 429
    set_ready(0, ready=True)
    eventually(lambda: budget()["disruptionsAllowed"] == 1)
    assert evict(pods[1]) == 201


def test_two_zones_leave_the_third_pod_pending(plane, namespace):
    plane.install(namespace, {"nodeSelector": {"pool": "large"}})
    assert zones_of(scheduled(plane, namespace, 2)) == ["a", "b"]
    eventually(lambda: "topology spread constraints" in str([pod["status"] for pod in plane.pods(namespace)]))


@pytest.mark.parametrize("source", ["node", "pod"])
def test_a_pod_without_a_zone_exits(plane, namespace, local, source):
    plane.install(namespace, {"zones": {"source": source, "required": False}, "nodeSelector": {"pool": "small"}})
    pods = {pod["spec"]["nodeName"]: pod for pod in scheduled(plane, namespace, 3)}
    plane.call(
        "POST",
        f"/api/v1/namespaces/{namespace}/secrets",
        {"metadata": {"name": "kvstore"}, "stringData": {"cluster": ""}},
    )
    for pod in pods.values():
        local.mount(pod)
    if source == "node":
        local.run(pods["c1"], init=True).check_returncode()
    assert (local.volume(pods["c1"], "zone") / "name").read_text().strip() == "c"
    done = local.run(pods["bare"], init=source == "node")
    assert done.returncode != 0
    assert f"has no label {ZONE}" in done.stderr


class Installation:
    """A release with TLS in cert-manager's layout, whose pods run as local processes."""

    def __init__(self, plane, namespace, local):
        self.plane, self.namespace, self.local = plane, namespace, local
        self.ca, self.token = make_ca(), secrets.token_urlsafe(32)
        self.tls = ssl.create_default_context(cadata=self.ca.cert.decode())
        self.port, self.etcd_port = free_port(), free_port()
        self.values = {
            "port": self.port,
            "tls": {"secretName": "issued"},
            "etcd": {"listeners": [{"name": "etcd", "port": self.etcd_port, "keyspace": "k8s"}]},
            "settings": {"reserve-bytes": 0, "map-bytes": 2**30, "gossip-ms": 200},
        }
        self.store("kvstore", {"cluster": secrets.token_urlsafe(32), "root-token": self.token})
        self.issue()

    def store(self, name, files):
        path = f"/api/v1/namespaces/{self.namespace}/secrets"
        self.plane.request("DELETE", f"{path}/{name}")
        self.plane.call("POST", path, {"metadata": {"name": name}, "stringData": files})

    def issue(self):
        hosts = [f"*.kvstore.{self.namespace}.svc", *(address_of(f"kvstore-{number}") for number in range(4))]
        pair = make_node(self.ca, "node", hosts)
        self.store(
            "issued", {"ca.crt": self.ca.cert.decode(), "tls.crt": pair.cert.decode(), "tls.key": pair.key.decode()}
        )
        return pair.cert.decode()

    def request(self, path, body=None, *, port=None):
        url = f"https://{address_of('kvstore-0')}:{port or self.port}{path}"
        headers = {"Authorization": self.token if port else f"Bearer {self.token}", "Content-Type": "application/json"}
        return fetch(urllib.request.Request(url, body and json.dumps(body).encode(), headers), self.tls)

    def upgrade_with_job(self, job, **values):
        """Returns Helm's exit code and the Job's output."""
        name = f"kvstore-{job}"
        earlier = [pod["metadata"]["name"] for pod in self.plane.pods(self.namespace, name)]

        def new_pods():
            assert helm.poll() is None, helm.communicate()[0]
            return [pod for pod in self.plane.pods(self.namespace, name) if pod["metadata"]["name"] not in earlier]

        with self.plane.installing(self.namespace, self.values | values) as helm:
            (pod,) = eventually(new_pods)
            self.local.mount(pod)
            done = self.local.run(pod)
            set_status(self.plane, pod, phase="Failed" if done.returncode else "Succeeded")
            helm.communicate()
        return helm.returncode, done.stdout + done.stderr

    def replicas(self):
        return self.plane.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/kvstore")["spec"][
            "replicas"
        ]


def test_a_cluster_is_installed_grown_and_shrunk(plane, namespace, local):
    release = Installation(plane, namespace, local)
    plane.install(namespace, release.values)
    founders = scheduled(plane, namespace, 3)
    nodes = [local.start(pod) for pod in founders]

    release.store("backup", {"key": secrets.token_hex(32)})
    release.values["archive"] = {"enabled": True, "volume": {"size": "1Gi"}, "encryptionKeySecret": "backup"}
    monitoring = {
        "podMonitor": {"enabled": True, "tokenSecret": "monitor"},
        "rules": {"enabled": True},
        "dashboards": {"enabled": True},
    }
    plane.install(namespace, release.values | {"replicas": 4, "monitoring": monitoring})
    pods = scheduled(plane, namespace, 4)
    local.start(pods[3])
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        eventually(lambda probe=probe: all(local.passes(pod, probe) for pod in pods), what=probe)
    members = json.loads(local.run(pods[3], "kvctl", "-o", "json", "members").stdout)
    assert {member["name"]: member["labels"] for member in members} == {
        pod["metadata"]["name"]: {"zone": MACHINES[pod["spec"]["nodeName"]], "host": pod["spec"]["nodeName"]}
        for pod in pods
    }
    eventually(
        lambda: release.request("/v3/kv/put", {"key": "aw==", "value": "dg=="}, port=release.etcd_port)[0] == 200
    )
    (follower,) = scheduled(plane, namespace, 1, "kvstore-archive")
    local.start(follower)

    renewed = release.issue()
    local.mount(pods[0])
    eventually(lambda: ssl.get_server_certificate((address_of("kvstore-0"), release.port)) == renewed)

    # A rejected change stops no pod.
    code, output = release.upgrade_with_job("prepare", replicas=5, replicationFactor=5, maxUnavailable=2)
    assert (code, release.replicas()) == (1, 4)
    assert "3 voters, too few for maxUnavailable=2" in output

    code, output = release.upgrade_with_job("prepare", replicas=3)
    assert (code, release.replicas()) == (0, 3), output
    assert "removed kvstore-3" in output

    archive = local.volume(follower, "archive") / "archive"
    eventually(lambda: len({path.parent for path in archive.glob("cuts/*/*.json")}) == 3)  # default, k8s, cluster
    listed = local.run(follower, "kvctl", "archive", "list", str(archive), "--encryption-key-file=/etc/archive/key")
    assert "k8s" in listed.stdout, listed.stderr
    nodes[0].terminate()
    assert nodes[0].wait(60) == 0
