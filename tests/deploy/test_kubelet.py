"""docs/kubernetes.md works as printed on Nodes with real kubelets, while an application keeps writing.

The tests are one release's life, so they run in order, and each starts where the one before has ended.
"""

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.compose.compose import BUILD_SECONDS_MAX, ROOT, engine_missing, run
from tests.deploy.chart import manual, needs
from tests.deploy.kubelets import PROGRAMS, SANDBOX, Kubernetes

if missing := engine_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_200), needs(*PROGRAMS)]

IMAGE = "docker.io/library/kvstore-test-kubelet:local"
KUBECTL = "kubectl -n db"
UPGRADE = "helm upgrade kvstore deploy/helm/kvstore -n db --reset-then-reuse-values"


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory):
    images = tmp_path_factory.mktemp("images") / "images.tar"
    run("docker", "build", "--tag", IMAGE, ".", seconds=BUILD_SECONDS_MAX)
    run("docker", "build", "--tag", SANDBOX, "-", given=f'FROM {IMAGE}\nENTRYPOINT ["sleep", "infinity"]\n')
    run("docker", "save", "--output", str(images), IMAGE, SANDBOX)
    run("docker", "rmi", "--no-prune", IMAGE, SANDBOX)
    with Kubernetes(tmp_path_factory.mktemp("kubelets") / "cluster") as kubernetes:
        kubernetes.start(images)
        shutil.copy(ROOT / "Makefile", kubernetes.folder)
        shutil.copytree(ROOT / "deploy/helm", kubernetes.folder / "deploy/helm")
        yield kubernetes


def installation():
    return [command.replace("=IMAGE", f"={IMAGE}") for command in manual("make credentials")]


def kvctl(kubernetes, command):
    """Notes and warnings go to a file, which is shown if the command fails."""
    script = f"{KUBECTL} exec kvstore-0 -c kvstore -- kvctl -o json {command} 2>stderr || {{ cat stderr; false; }}"
    return json.loads(kubernetes.shell(script))


def await_healthy(kubernetes, count):
    kubernetes.shell(f"{KUBECTL} rollout status statefulset/kvstore --timeout=600s")
    healthy = f"{count} nodes, [0-9]+ shards, healthy"
    kubernetes.wait(f"{KUBECTL} exec kvstore-0 -c kvstore -- kvctl status 2>&1 | grep -E '{healthy}'")


def start_application(kubernetes):
    """It uses the addresses that the manual gives to applications."""
    container = {
        "name": "application",
        "image": IMAGE,
        "command": ["python3", "-uc", Path(__file__).with_name("steady_writer.py").read_text()],
        "volumeMounts": [{"name": "credentials", "mountPath": "/credentials"}],
    }
    spec = {
        "containers": [container],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "credentials", "secret": {"secretName": "kvstore"}}],
    }
    kubernetes.create(apiVersion="v1", kind="Pod", metadata={"name": "application", "namespace": "db"}, spec=spec)


def assert_undisturbed(kubernetes):
    """The application goes on writing, and has met no error, lost write or lost lease so far."""
    before = len(kubernetes.shell(f"{KUBECTL} logs application").splitlines())
    kubernetes.wait(f"test $({KUBECTL} logs application | wc -l) -gt {before}", seconds=60)
    assert [line for line in kubernetes.shell(f"{KUBECTL} logs application").splitlines() if line != "ok"] == []


def test_the_chart_is_installed(kubernetes):
    kvctl_path = Path(sys.executable).with_name("kvctl")
    kubernetes.shell("\n".join([f"export KVCTL={kvctl_path}", *installation()]))
    await_healthy(kubernetes, 3)
    assert {member["labels"]["zone"] for member in kvctl(kubernetes, "members")} == {"a", "b", "c"}
    start_application(kubernetes)
    kubernetes.shell(f"{KUBECTL} wait --for=condition=Ready pod/application --timeout=120s")
    assert_undisturbed(kubernetes)


def test_an_upgrade_replaces_every_pod(kubernetes):
    upgrade, *_ = manual("rollout restart")
    kubernetes.shell(f"{upgrade} --wait")
    # The last pod is ready, but DNS may still give its predecessor's address.
    assert len(kvctl(kubernetes, "members")) == 3
    kubernetes.shell(f"{KUBECTL} exec kvstore-0 -c kvstore -- printenv KVSTORE_LOG_LEVEL | grep -x debug")
    await_healthy(kubernetes, 3)
    assert_undisturbed(kubernetes)
    assert "FailedPreStopHook" not in kubernetes.shell(f"{KUBECTL} get events")


def test_the_cluster_grows_and_shrinks(kubernetes):
    kubernetes.shell(f"{UPGRADE} --set replicas=4 --wait")
    await_healthy(kubernetes, 4)
    replicas = f"{KUBECTL} exec kvstore-0 -c kvstore -- kvctl -o json shards"
    kubernetes.wait(f"{replicas} | grep kvstore-3")
    kubernetes.shell(f"{UPGRADE} --set replicas=3 --wait")
    await_healthy(kubernetes, 3)
    assert "removed kvstore-3" in kubernetes.shell(f"{KUBECTL} logs job/kvstore-prepare")
    assert_undisturbed(kubernetes)


def test_a_drained_node_keeps_the_other_pods_from_stopping(kubernetes):
    def node_of(pod):
        return kubernetes.shell(f"{KUBECTL} get pod {pod} -o 'jsonpath={{.spec.nodeName}}'")

    drained, other = [pod for pod in ("kvstore-0", "kvstore-1", "kvstore-2") if node_of(pod) != node_of("application")]
    node = node_of(drained)
    kubernetes.shell(f"kubectl drain {node} --delete-emptydir-data")
    assert "another pod is down" in kubernetes.attempt(f"{KUBECTL} delete pod {other} --dry-run=server").stdout
    kubernetes.shell(f"kubectl uncordon {node}")
    await_healthy(kubernetes, 3)
    assert_undisturbed(kubernetes)


def test_a_lost_volume_is_replaced(kubernetes):
    kubernetes.shell(f"{KUBECTL} delete pvc data-kvstore-1 --wait=false; {KUBECTL} delete pod kvstore-1")
    kubernetes.wait(f"{KUBECTL} logs kvstore-1 -c kvstore | grep DUPLICATE_NAME")
    kvctl(kubernetes, "node remove kvstore-1 --yes")
    await_healthy(kubernetes, 3)
    assert_undisturbed(kubernetes)


def test_the_data_outlives_the_release(kubernetes):
    kubernetes.shell(f"{KUBECTL} delete pod application")
    count = kvctl(kubernetes, "get counter")["value"]
    kubernetes.shell("helm uninstall kvstore -n db")
    kubernetes.shell(f"{KUBECTL} wait --for=delete pods -l app.kubernetes.io/name=kvstore --timeout=700s")
    *_, install, status = installation()
    kubernetes.shell(f"{install}\n{status}")
    assert kvctl(kubernetes, "get counter")["value"] == count
