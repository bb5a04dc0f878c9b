"""The real kubeadm accepts a node as its external etcd.

kubeadm cannot run one preflight check alone. It therefore gets an empty root directory and no PATH, where its checks of
the host find nothing to read, run or change, and their errors are ignored. A dry run pulls no images.
"""

import json
import os
import re
import shutil
import subprocess

import pytest

from kvstore.server.api.etcd.transport import gateway
from kvstore.server.transport.certificates import make_ca, make_client, make_node
from kvstore.testing.ports import free_port
from tests.server.api.etcd.servers import EtcdCluster

KUBEADM = shutil.which("kubeadm")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not KUBEADM, reason="not installed: ['kubeadm']"),
    pytest.mark.skipif(os.geteuid() != 0, reason="kubeadm needs root"),
]


def preflight(root, address, ignored):
    """The names of the checks that failed, and the finished process."""
    version = subprocess.check_output([KUBEADM, "version", "--output=short"], text=True).strip()
    files = {"caFile": "/ca.crt", "certFile": "/apiserver.crt", "keyFile": "/apiserver.key"}
    documents = {
        "InitConfiguration": {
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1", "bindPort": free_port()},  # is never contacted
            "nodeRegistration": {"name": "127.0.0.1", "criSocket": "unix:///absent.sock", "imagePullPolicy": "Never"},
        },
        "ClusterConfiguration": {
            "kubernetesVersion": version,
            "etcd": {"external": {"endpoints": [f"https://{address}"], **files}},
        },
    }
    texts = [
        json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": kind} | one) for kind, one in documents.items()
    ]
    (root / "kubeadm.yaml").write_text("\n---\n".join(texts))
    command = [KUBEADM, f"--rootfs={root}", "init", "phase", "preflight", "--config=/kubeadm.yaml", "--dry-run"]
    command += [f"--ignore-preflight-errors={name}" for name in ignored]
    done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=120)
    return set(re.findall(r"\[ERROR ([^\]]+)\]", done.stdout + done.stderr)), done


def test_the_preflight_checks_of_an_external_etcd_pass(tmp_path, monkeypatch):
    ca = make_ca()
    (tmp_path / "ca.crt").write_bytes(ca.cert)
    make_node(ca, "node", ["127.0.0.1"]).write(tmp_path, "node")
    make_client(ca, "apiserver").write(tmp_path, "apiserver")
    files = {"tls_ca": "ca.crt", "tls_cert": "node.crt", "tls_key": "node.key"}
    with EtcdCluster(1, **{name: str(tmp_path / file) for name, file in files.items()}) as cluster:
        address = cluster.etcd_address("n1")
        with monkeypatch.context() as patch:  # shows that the check runs, and which others fail here
            patch.setattr(gateway, "SERVER_VERSION", "3.5.21")
            failed, done = preflight(tmp_path, address, [])
        assert {name for name in failed if "Etcd" in name} == {"ExternalEtcdVersion"}, done.stderr
        _, done = preflight(tmp_path, address, failed - {"ExternalEtcdVersion"})
    assert done.returncode == 0, done.stderr
    assert "ExternalEtcd" not in done.stdout + done.stderr
