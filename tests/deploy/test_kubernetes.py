"""A real kube-apiserver accepts the manifests under strict validation and the restricted pod security standard."""

import contextlib
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from kvstore.testing.ports import free_port
from kvstore.testing.secure import secure_flags

MANIFESTS = Path(__file__).parents[2] / "deploy" / "kubernetes" / "kvstore.yaml"
MISSING = [name for name in ("etcd", "kube-apiserver", "kubectl") if not shutil.which(name)]

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")]


@pytest.fixture
def kubectl(tmp_path):
    secure_flags(folder := tmp_path / "kube")
    token = (folder / "root-token").read_text()
    (folder / "users").write_text(f"{token},tester,1,system:masters\n")
    port, store, peer = free_port(), f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    servers = (
        f"etcd --listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peer} "
        f"--initial-advertise-peer-urls={peer} --initial-cluster=default={peer}",
        f"kube-apiserver --etcd-servers={store} --secure-port={port} --bind-address=127.0.0.1 --cert-dir=. "
        "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=127.2.0.0/24 "
        "--tls-cert-file=node.crt --tls-private-key-file=node.key --token-auth-file=users "
        "--service-account-key-file=node.crt --service-account-signing-key-file=node.key --service-account-issuer=test",
    )
    client = (
        f"kubectl --kubeconfig=/dev/null --cache-dir=. --server=https://127.0.0.1:{port} "
        f"--certificate-authority=ca.crt --token={token} --warnings-as-errors"
    )

    def run(command, given=None):
        return subprocess.run(f"{client} {command}".split(), input=given, cwd=folder, capture_output=True, text=True)

    with contextlib.ExitStack() as stack:
        processes = []
        for command in servers:
            processes.append(stack.enter_context(subprocess.Popen(command.split(), cwd=folder)))
            stack.callback(processes[-1].kill)
        while run("get --raw /readyz").returncode:
            assert [one.poll() for one in processes] == [None, None]
            time.sleep(1)
        yield run


def test_the_api_server_accepts_the_manifests(kubectl):
    kubectl("create namespace kvstore").check_returncode()
    kubectl("label namespace kvstore pod-security.kubernetes.io/warn=restricted").check_returncode()
    apply, text = "apply --namespace=kvstore --validate=strict -o name -f -", MANIFESTS.read_text()
    applied = kubectl(apply, text)
    assert (applied.returncode, applied.stderr) == (0, "")
    assert applied.stdout.split() == [
        "service/kvstore",
        "poddisruptionbudget.policy/kvstore",
        "statefulset.apps/kvstore",
    ]
    assert "unknown field" in kubectl(apply, text.replace("minReadySeconds", "minReady")).stderr
    assert "PodSecurity" in kubectl(apply, text.replace("runAsNonRoot: true", "runAsNonRoot: false")).stderr
