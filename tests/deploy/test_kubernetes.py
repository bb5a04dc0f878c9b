"""The chart and the manifest on a real control plane, under the restricted Pod Security level.

There is no kubelet (test_kubelet.py has some): release.py reports the pods' states, and local_pods.py runs the
containers' commands. The monitoring CRDs are stand-ins without a schema.
"""

import contextlib
import http.server
import json
import secrets
import shutil
import ssl
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import yaml

from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from tests.deploy.chart import MANIFEST, ROOT, ZONE, manual, needs, serving
from tests.deploy.control_plane import PROGRAMS, ControlPlane, fetch
from tests.deploy.local_pods import LocalPods, address_of
from tests.deploy.release import REFUSAL, Release, set_status
from tests.upgrade.programs import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("kubernetes"), needs(*PROGRAMS)]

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
        for number in range(200):  # no claim is ever released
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
def release(plane, namespace):
    return Release(plane, namespace)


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
    kept = {name: one for name, one in variables(released).items() if name != "KVCTL_ENDPOINTS"}
    assert kept.items() <= variables(new).items(), "names, addresses and directories stay"
    assert variables(new)["KVCTL_ENDPOINTS"]["value"].startswith(variables(released)["KVCTL_ENDPOINTS"]["value"])


def test_pods_spread_over_zones_and_only_ready_ones_serve_clients(plane, namespace, release):
    def endpoints(service):
        path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        slices = plane.call("GET", f"{path}?labelSelector=kubernetes.io/service-name={service}")["items"]
        return sum(endpoint["conditions"]["ready"] for one in slices for endpoint in one["endpoints"] or ())

    def set_ready(number, ready):
        conditions = [{"type": "Ready", "status": str(ready)}]
        address = f"192.0.2.{number + 1}"
        set_status(plane, pods[number], phase="Running", podIP=address, podIPs=[{"ip": address}], conditions=conditions)

    plane.install(namespace, {"replicas": 6})
    pods = scheduled(plane, namespace, 6)
    assert zones_of(pods) == list("aabbcc")
    for number in range(6):
        set_ready(number, ready=number > 0)
    eventually(lambda: (endpoints("kvstore"), endpoints("kvstore-client")) == (6, 5))
    eventually(lambda: release.budget()["status"]["currentHealthy"] == 5)
    assert release.evict(1) == 429
    set_ready(0, ready=True)
    eventually(lambda: release.budget()["status"]["disruptionsAllowed"] == 1)
    assert release.evict(1) == 201
    release.await_protection(5)  # although the evicted pod is still ready
    release.do("kubectl -n db rollout restart statefulset/kvstore")
    assert release.stopping() == [1]


def test_no_rollout_stops_a_second_pod(plane):
    """Uses the manual's commands. Each rollout waits for the pod that is down, and then finishes by itself."""
    release = Release(plane, "db")
    make, *commands, _exec = manual("helm install")
    release.do(f"{make} -f {ROOT}/Makefile KVCTL={Path(sys.executable).with_name('kvctl')}")
    release.do("\n".join(commands))
    release.report(0, 1, 2, ready=True)
    for command, down in zip(manual("rollout restart"), (0, 1, 0), strict=True):
        release.report(down, ready=False)
        release.await_protection(2)
        release.do(command)
        assert release.stopping() == [], command
        release.report(down, ready=True)
        release.roll(2, 1, 0)
        assert release.is_current()
    assert REFUSAL in release.run("kubectl -n db describe statefulset kvstore").stdout


def test_a_bad_upgrade_is_recoverable(plane, namespace, release):
    plane.install(namespace, {})
    release.report(0, 1, 2, ready=True)
    plane.install(namespace, {"image": "crashes"})
    release.roll(2, ready=False)
    release.await_protection(1)
    release.do("helm rollback kvstore -n db")
    release.roll(2)
    assert release.is_current()

    plane.install(namespace, {"image": "crashes-on-one"})
    release.roll(2)
    release.roll(1, ready=False)
    release.await_protection(2)
    plane.install(namespace, {"image": "fixed"})
    assert release.stopping() == []
    release.do(manual("delete pod")[0].replace("kvstore-0", "kvstore-1"))
    release.roll(1, 2, 0)
    assert release.is_current()

    for number in range(3):  # a cold start: no pod waits for another
        assert release.delete(number, "gracePeriodSeconds=0")[0] == 200
    assert [pod["status"]["phase"] for pod in scheduled(plane, namespace, 3)] == ["Pending"] * 3


def test_only_a_prepared_upgrade_shrinks_the_cluster_or_loosens_the_budget(plane, namespace, release, local):
    def refuses(command, reason="drains them first"):
        assert reason in release.run(command).stderr
        assert (release.stateful_set()["spec"]["replicas"], release.budget()["spec"]["maxUnavailable"]) == (5, 1)

    plane.install(namespace, {})
    plane.install(namespace, {"replicas": 5})
    shrink = "kubectl -n db scale statefulset/kvstore --replicas=4"
    eventually(lambda: release.run(f"{shrink} --dry-run=server").returncode)
    refuses(shrink)
    refuses("helm upgrade kvstore deploy/helm/kvstore -n db --set replicas=3 --no-hooks")
    with release.job_of_upgrade("prepare", {"replicas": 3}) as (helm, pod):
        local.run_job_without_cluster(pod)
    assert helm.returncode == 0
    assert plane.request("GET", f"/api/v1/namespaces/{namespace}/serviceaccounts/kvstore-prepare")[0] == 404
    assert release.stateful_set()["spec"]["replicas"] == 3
    for number in (3, 4):
        grow = release.run("helm upgrade kvstore deploy/helm/kvstore -n db --set replicas=5")
        assert f"data-kvstore-{number} belongs to a node that was removed" in grow.stderr
        release.delete_claim(number)
    plane.install(namespace, {"replicas": 5})
    refuses("helm rollback kvstore 1 -n db")
    refuses("helm rollback kvstore 4 -n db")  # its Job has run, but before the cluster grew again
    loosen = """kubectl -n db patch pdb kvstore -p '{"spec": {"maxUnavailable": 2}}'"""
    refuses(loosen, "checks that first")
    with release.job_of_upgrade("prepare", {"replicas": 5, "replicationFactor": 5, "maxUnavailable": 2}) as (_, pod):
        local.run_job_without_cluster(pod)
        set_status(plane, *scheduled(plane, namespace, 1, "kvstore-configure"), phase="Succeeded")
    assert release.budget()["spec"]["maxUnavailable"] == 2

    by_hand = "\n".join(manual("kvstore/prepared"))
    assert "drains them first" in release.run(by_hand.replace(": 3}", ": 4}")).stderr
    release.do(by_hand)
    assert release.stateful_set()["spec"]["replicas"] == 3
    for number in release.stopping():
        release.delete(number, "gracePeriodSeconds=0")
    release.report(0, 1, 2, ready=True)
    eventually(lambda: not release.run(manual("kvstore/stopped")[0] + " --dry-run=server").stderr)
    release.do(manual("kvstore/stopped")[0])
    eventually(lambda: release.stopping() == [0, 1, 2])


def test_a_rollback_does_not_complete_a_scale_down_that_failed(plane, namespace, release):
    plane.install(namespace, {"replicas": 5})
    with release.job_of_upgrade("prepare", {"replicas": 3}) as (helm, pod):
        set_status(plane, pod, phase="Failed")
    assert helm.returncode == 1
    assert "drains them first" in release.run("helm rollback kvstore 2 -n db").stderr
    assert release.stateful_set()["spec"]["replicas"] == 5
    plane.install(namespace, {"replicas": 5})  # Helm is not left in the middle of an operation


@pytest.mark.parametrize("apply", ["--server-side=true", "--server-side=false"])
def test_an_upgrade_that_fails_after_its_job_leaves_no_permission(plane, namespace, release, local, apply):
    plane.install(namespace, {}, apply)
    release.do("kubectl -n db scale statefulset/kvstore --replicas=4")
    plane.install(namespace, {"replicas": 4})
    with release.job_of_upgrade("prepare", {"resources": {"limits": {"memory": "512Mi"}}}) as (helm, pod):
        local.run_job_without_cluster(pod)
    assert (helm.returncode, release.stateful_set()["spec"]["replicas"]) == (1, 3)
    release.delete_claim(3)
    plane.install(namespace, {"replicas": 4})  # without a conflict
    assert "drains them first" in release.run("helm rollback kvstore 1 -n db").stderr


@pytest.mark.parametrize("command", ["rollback kvstore 1", "upgrade kvstore deploy/helm/kvstore --reuse-values"])
def test_the_job_of_an_interrupted_upgrade_loses_its_rights(plane, namespace, release, local, command):
    plane.install(namespace, {"replicas": 4})
    with release.job_of_upgrade("prepare", {"replicas": 3}) as (helm, pod):
        local.mount_credentials(pod)
        helm.terminate()
    release.do(f"helm -n db {command}")
    done = local.run_without_cluster(pod)
    assert (done.returncode, "HTTP 401" in done.stderr, release.stateful_set()["spec"]["replicas"]) == (1, True, 4)


def test_a_cluster_with_a_pod_down_is_stopped_and_started_whole(plane, namespace, release):
    plane.install(namespace, {})
    plane.install(namespace, {"replicas": 5})
    release.report(1, 2, 3, 4, ready=True)
    release.await_protection(1)
    scale, annotate = manual("kvstore/stopped")
    assert annotate.replace(" db ", f" {namespace} ") in release.run(scale).stderr
    release.do(annotate)
    eventually(lambda: set(release.stopping()) >= {1, 2, 3, 4})
    assert (
        "too few pods for the stopped cluster" in release.run("helm rollback kvstore 1 -n db --force-conflicts").stderr
    )
    release.do("helm upgrade kvstore deploy/helm/kvstore -n db --set replicas=5 --force-conflicts")
    assert release.stateful_set()["spec"]["replicas"] == 5


def test_a_change_that_cannot_be_applied_touches_no_pod(plane, namespace, release):
    plane.install(namespace, {"replicas": 4})
    for values, reason in {
        "name=other": "the name cannot be changed from kvstore to other",
        "replicas=3,storage.size=30Gi": "scale down with storage.size=20Gi",
        "replicas=3,storage.className=fast": "storage cannot be changed",
    }.items():
        done = release.run(f"helm upgrade kvstore deploy/helm/kvstore -n db --reuse-values --set {values}")
        assert reason in done.stderr
    release.do("kubectl -n db scale statefulset/kvstore --replicas=5")
    assert "scaled to 5 without Helm" in release.run(manual("rollout restart")[0]).stderr
    assert (release.stopping(), plane.pods(namespace, "kvstore-prepare")) == ([], [])


def test_a_service_account_that_is_no_longer_wanted_is_dropped(plane, namespace, release):
    archive = {"enabled": True, "s3": {"url": "s3://b/p", "serviceAccountName": "backup"}}
    plane.install(namespace, {"archive": archive})
    archive["s3"] = {"url": "s3://b/p", "credentialsSecret": "keys"}
    plane.install(namespace, {"archive": archive, "zones": {"source": "none"}, "rememberFirstStart": False})
    follower = plane.call("GET", f"/apis/apps/v1/namespaces/{namespace}/deployments/kvstore-archive")
    for one in (follower, release.stateful_set()):
        assert one["spec"]["template"]["spec"]["serviceAccountName"] == "default"


def test_pods_without_their_stateful_set_stay_protected(plane, namespace, release):
    plane.install(namespace, {"replicas": 5})
    release.report(1, 2, 3, 4, ready=True)
    release.await_protection(1)
    release.do("kubectl -n db delete statefulset kvstore --wait=false")  # this plane has no garbage collector
    for number in range(5):
        release.do(f"""kubectl -n db patch pod kvstore-{number} -p '{{"metadata": {{"ownerReferences": null}}}}'""")
    eventually(lambda: release.budget()["status"]["expectedPods"] == 0)
    release.await_protection(1)
    upgrade = "helm upgrade kvstore deploy/helm/kvstore -n db --reuse-values --set replicas=3"
    assert "data-kvstore-3 belongs to a node beyond replicas=3" in release.run(upgrade).stderr


@pytest.mark.parametrize("apply", ["--server-side=true", "--server-side=false"])
def test_the_released_chart_upgrades_and_rolls_back_with_a_pod_down(plane, namespace, release, tmp_path, apply):
    release.do(f"git -C {ROOT} archive {RELEASE_0_4} deploy | tar -x -C {tmp_path}")
    release.do(f"helm install kvstore {tmp_path}/deploy/helm/kvstore -n db {apply}")
    release.report(1, 2, ready=True)
    eventually(lambda: release.budget()["status"]["currentHealthy"] == 2)
    upgrade = "helm upgrade kvstore deploy/helm/kvstore -n db --reuse-values"
    assert "would stop kvstore-2 before its admission policy exists" in release.run(upgrade).stderr
    if apply.endswith("true"):
        release.do(*manual("admission.yaml"))
        release.await_protection(2)
        release.do(f"{upgrade} --take-ownership --force-conflicts")
        assert release.stopping() == []
        release.report(0, ready=True)
    else:
        release.report(0, ready=True)
        eventually(lambda: release.budget()["status"]["disruptionsAllowed"])
        release.do(upgrade)
    release.roll(2, 1, 0)
    assert release.is_current()

    release.report(0, ready=False)
    release.await_protection(2)
    release.do("helm rollback kvstore 1 -n db")
    assert release.stopping() == []


def test_the_chart_of_0_5_upgrades_one_pod_at_a_time(release, tmp_path):
    release.do(f"git -C {ROOT} archive {RELEASE_0_5} deploy | tar -x -C {tmp_path}")
    release.do(f"helm install kvstore {tmp_path}/deploy/helm/kvstore -n db")
    release.report(0, 1, 2, ready=True)
    eventually(lambda: release.budget()["status"]["disruptionsAllowed"])
    release.do("helm upgrade kvstore deploy/helm/kvstore -n db --reuse-values --set image=kvstore:next")
    release.roll(2, 1, 0)
    assert release.is_current()


def test_the_policy_that_is_kept_can_be_turned_off_and_on(plane, namespace, release):
    plane.install(namespace, {})
    for turn_off in ("upgrade kvstore deploy/helm/kvstore --set admissionPolicy=false", "uninstall kvstore"):
        release.report(1, 2, ready=True)
        release.await_protection(2)
        release.do(f"helm -n db {turn_off}")
        eventually(lambda: release.delete(2, "dryRun=All")[0] == 200)
        for number in range(3):  # there is no garbage collector
            release.delete(number, "gracePeriodSeconds=0")
        plane.install(namespace, {"admissionPolicy": True})
    release.report(1, 2, ready=True)
    release.await_protection(2)


@pytest.mark.parametrize(("replicas", "pending"), [(3, 1), (4, 1), (6, 2)])
def test_two_zones_leave_pods_pending(plane, namespace, replicas, pending):
    plane.install(namespace, {"replicas": replicas, "nodeSelector": {"pool": "large"}})
    assert set(zones_of(scheduled(plane, namespace, replicas - pending))) == {"a", "b"}
    eventually(lambda: str(plane.pods(namespace)).count("topology spread constraints") == pending)


@contextlib.contextmanager
def tainted(plane, names):
    def taint(taints):
        for name in names:
            plane.call("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": taints}})

    taint([{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}])
    try:
        yield
    finally:
        taint(None)


@pytest.mark.parametrize("replicas", [4, 5, 9])
def test_pods_return_to_their_zones_while_another_is_down(plane, namespace, release, replicas):
    plane.install(namespace, {"replicas": replicas})
    before = zones_of(scheduled(plane, namespace, replicas))
    lost = min("abc", key=before.count)
    zones = {number: zones_of([pod])[0] for number, pod in release.pods().items()}
    with tainted(plane, [name for name, zone in MACHINES.items() if zone == lost]):
        for number in zones:
            if zones[number] == lost:
                release.delete(number)  # it stays Terminating, as on an unreachable Node
        for number in zones:
            if zones[number] != lost:
                release.replace(number, ready=True)
        assert max(map(zones_of(release.pods().values()).count, "abc")) == max(map(before.count, "abc"))


def test_empty_tainted_nodes_do_not_hold_back_pods(plane, namespace):
    with tainted(plane, ["a2", "a3", "b2", "c2", "bare"]):
        plane.install(namespace, {"replicas": 6, "zones": {"source": "none"}})
        assert zones_of(scheduled(plane, namespace, 6)) == list("aabbcc")


class Bucket(http.server.BaseHTTPRequestHandler):
    """An empty bucket, and the agent of EKS Pod Identity."""

    def do_GET(self):
        self.server.authorizations.append(self.headers["Authorization"])
        keys = {"AccessKeyId": "pod-key", "SecretAccessKey": "s", "Token": "t", "Expiration": "2099-01-01T00:00:00Z"}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(keys).encode() if self.path == "/v1/credentials" else b"<ListBucketResult/>")


def test_the_follower_uses_pod_identity_and_a_private_ca(plane, namespace, local, tmp_path):
    """Its pod lists the archive with the follower's options, which needs no cluster."""
    release, ca = Installation(plane, namespace, local), make_ca()
    release.store("bucket", {"ca.crt": ca.cert.decode()})
    release.do("kubectl -n db create serviceaccount backup")
    pair, tls = make_node(ca, "bucket", ["127.0.0.1"]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (tmp_path / "pair").write_bytes(pair.cert + pair.key)
    (tmp_path / "token").write_text("pod-token")
    tls.load_cert_chain(tmp_path / "pair")
    with serving(Bucket) as agent, serving(Bucket, tls) as bucket:
        agent.authorizations, bucket.authorizations = [], []
        s3 = {"url": "s3://backups/db", "endpoint": f"https://127.0.0.1:{bucket.server_port}", "caSecret": "bucket"}
        s3 |= {"region": "us-east-1", "serviceAccountName": "backup", "instanceRole": True}
        plane.install(namespace, release.values | {"archive": {"enabled": True, "s3": s3}})
        (pod,) = scheduled(plane, namespace, 1, "kvstore-archive")
        assert pod["spec"]["serviceAccountName"] == "backup"
        local.mount(pod)
        _, _, _, url, _interval, *options = pod["spec"]["containers"][0]["command"]
        injected = (
            f"AWS_CONTAINER_CREDENTIALS_FULL_URI=http://127.0.0.1:{agent.server_port}/v1/credentials",
            f"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE={tmp_path}/token",
            f"HOME={tmp_path}",
            "AWS_EC2_METADATA_DISABLED=true",
        )
        done = local.run(pod, "env", *injected, "kvctl", "archive", "list", url, *options)
    assert set(agent.authorizations) == {"pod-token"}, done.stderr
    assert "Credential=pod-key/" in "".join(bucket.authorizations), done.stderr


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
        local.run(pods["c1"], init="zone").check_returncode()
    assert (local.volume(pods["c1"], "zone") / "name").read_text().strip() == "c"
    done = local.run(pods["bare"], init="zone" if source == "node" else "")
    assert done.returncode != 0
    assert f"has no label {ZONE}" in done.stderr


class Installation(Release):
    """A release with TLS in cert-manager's layout, whose pods run as local processes."""

    def __init__(self, plane, namespace, local):
        super().__init__(plane, namespace)
        self.local = local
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
        with self.job_of_upgrade(job, self.values | values) as (helm, pod):
            self.local.mount(pod)
            done = self.local.run(pod)
            set_status(self.plane, pod, phase="Failed" if done.returncode else "Succeeded")
        return helm.returncode, done.stdout + done.stderr

    def replicas(self):
        return self.stateful_set()["spec"]["replicas"]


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


def test_founders_that_lose_their_volumes_form_no_cluster_unasked(plane, namespace, local):
    release = Installation(plane, namespace, local)
    values = release.values | {"zones": {"source": "none"}}
    plane.install(namespace, values)
    pods = scheduled(plane, namespace, 3)

    def is_ready():
        return all(local.passes(pod, "readinessProbe") for pod in pods)

    nodes = [local.start(pod) for pod in pods]
    eventually(is_ready)
    plane.install(namespace, values | {"clientService": {"annotations": {"an": "upgrade"}}})
    for pod, node in zip(pods, nodes, strict=True):
        node.kill()
        node.wait()
        shutil.rmtree(local.volume(pod, "data"))
    for pod in pods[1:]:
        local.start(pod)
    eventually(lambda: all(local.passes(pod, "startupProbe") for pod in pods[1:]))
    local.mount(pods[0])
    local.run(pods[0], init="first-start").check_returncode()
    refused = local.run(pods[0], "env", "KVSTORE_START_TIMEOUT_MS=3000", *pods[0]["spec"]["containers"][0]["command"])
    assert refused.returncode == 75 and "kvstore-0 had data before" in refused.stderr, refused.stderr

    local.start(pods[0])
    eventually(lambda: local.passes(pods[0], "startupProbe"))
    (command,) = manual("/var/lib/kvstore/started")
    for pod in pods:
        local.run(pod, *command.partition(" -- ")[2].partition(";")[0].split()).check_returncode()
    eventually(is_ready)


def test_a_stopping_node_runs_on_until_it_can_stop(plane, namespace, local):
    """The hooks run beside real nodes. A hook gives up if it can ask nobody, and a dead node's asks the others."""
    release = Installation(plane, namespace, local)
    plane.install(namespace, release.values)
    pods = scheduled(plane, namespace, 3)
    local.mount(pods[0])
    alone = local.pre_stop(pods[0])
    assert "has served no shard" in alone.communicate(timeout=90)[1]
    nodes = [local.start(pod) for pod in pods]
    eventually(lambda: all(local.passes(pod, "readinessProbe") for pod in pods))
    nodes[0].terminate()
    nodes[0].wait(60)
    dead, patient, hurried = local.pre_stop(pods[0]), local.pre_stop(pods[1]), local.pre_stop(pods[2], seconds=15)
    assert "grace period is ending: " in (said := hurried.communicate(timeout=90)[1])
    assert "would have no majority" in said
    dead.communicate(timeout=90)
    assert (alone.returncode, dead.returncode, patient.poll(), hurried.returncode) == (1, 0, None, 1)
    local.start(pods[0])
    assert patient.wait(90) == 0
