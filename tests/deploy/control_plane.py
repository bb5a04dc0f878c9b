"""A real Kubernetes control plane on loopback: etcd, the API server with RBAC, the scheduler and the controllers.

Its Nodes are only records. Nothing connects to them, or to the addresses of pods and Services.
"""

import contextlib
import json
import os
import re
import ssl
import subprocess
import urllib.error
import urllib.request

from kvstore.system.child_process import tie_to_parent
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from kvstore.testing.secure import secure_flags
from tests.deploy.chart import CHART

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "helm")
CONTROLLERS = (
    "statefulset,job,deployment,replicaset,disruption,endpointslice,serviceaccount,root-ca-cert-publisher,"
    "persistentvolume-binder"
)
API_SECURITY = (
    "--tls-cert-file=node.crt --tls-private-key-file=node.key --token-auth-file=users --authorization-mode=RBAC "
    "--service-account-key-file=node.crt --service-account-signing-key-file=node.key --service-account-issuer=test"
)


def write_kubeconfig(folder, url):
    """Makes the root token that `secure_flags` wrote an administrator's, and returns it."""
    token = (folder / "root-token").read_text()
    (folder / "users").write_text(f"{token},tester,1,system:masters\n")
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": str(folder / "ca.crt")}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "config").write_text(json.dumps(config))
    (folder / "config").chmod(0o600)
    return token


class ControlPlane(contextlib.ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.port = folder, free_port()
        self._url = f"https://127.0.0.1:{self.port}"
        secure_flags(folder)
        self._token = write_kubeconfig(folder, self._url)
        self._tls = ssl.create_default_context(cafile=folder / "ca.crt")
        self._servers = []
        (folder / "deploy").mkdir()
        (folder / "deploy/helm").symlink_to(CHART.parent)

    def start(self):
        store, peer = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
        self._serve(
            f"etcd --listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peer} "
            f"--initial-advertise-peer-urls={peer} --initial-cluster=default={peer} --unsafe-no-fsync"
        )
        self._serve(
            f"kube-apiserver --etcd-servers={store} --secure-port={self.port} --bind-address=127.0.0.1 --cert-dir=. "
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=127.2.0.0/24 "
            f"{API_SECURITY} --disable-admission-plugins=TaintNodesByCondition "
            "--feature-gates=PodTopologyLabelsAdmission=true"
        )
        eventually(self._is_ready, seconds=180)
        shared = "--kubeconfig=config --secure-port=0 --leader-elect=false --kube-api-qps=200 --kube-api-burst=200"
        # The scheduler can miss that a pod's claim was bound just after it tried the pod. It would then wait 5 min.
        self._serve(f"kube-scheduler {shared} --pod-max-in-unschedulable-pods-duration=1s")
        self._serve(
            f"kube-controller-manager {shared} --controllers={CONTROLLERS} --root-ca-file=ca.crt "
            "--flex-volume-plugin-dir=plugins --pvclaimbinder-sync-period=1s"
        )

    def _serve(self, command):
        log = self.enter_context((self.folder / f"{command.split()[0]}.log").open("w"))
        server = subprocess.Popen(command.split(), cwd=self.folder, stdout=log, stderr=log, preexec_fn=tie_to_parent())
        self.enter_context(server)
        self.callback(server.kill)
        self._servers.append(server)

    def _is_ready(self):
        assert all(server.poll() is None for server in self._servers), f"see the logs in {self.folder}"
        with contextlib.suppress(OSError):
            return self.request("GET", "/readyz")[0] == 200
        return False

    def request(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        request = urllib.request.Request(self._url + path, body and json.dumps(body).encode(), headers, method=method)
        return fetch(request, self._tls)

    def call(self, method, path, body=None):
        status, text = self.request(method, path, body)
        assert status < 300, text
        return json.loads(text)

    def pods(self, namespace, name="kvstore"):
        path = f"/api/v1/namespaces/{namespace}/pods?labelSelector=app.kubernetes.io/name={name}"
        return self.call("GET", path)["items"]

    def kubectl(self, command, given=None):
        words = f"kubectl --kubeconfig=config --cache-dir=. --warnings-as-errors {command}".split()
        return subprocess.run(words, input=given, cwd=self.folder, capture_output=True, text=True)

    def shell(self, script, namespace):
        """Runs commands of the manual, with `namespace` in place of its `db`."""
        command = ["bash", "-euo", "pipefail", "-c", re.sub(r"\bdb\b", namespace, script)]
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder), "KUBECONFIG": str(self.folder / "config")}
        return subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=120)

    @contextlib.contextmanager
    def installing(self, namespace, values, *options):
        """Runs `helm upgrade --install` in the background."""
        (self.folder / "values.json").write_text(json.dumps(values))
        command = f"helm upgrade --install kvstore --kubeconfig=config --namespace={namespace} --values=values.json"
        with subprocess.Popen(
            ["env", f"HOME={self.folder}", *command.split(), CHART, *options],
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as helm:
            try:
                yield helm
            finally:
                helm.kill()

    def install(self, namespace, values, *options):
        with self.installing(namespace, values, *options) as helm:
            output = helm.communicate()[0]
        assert helm.returncode == 0, output
        # Helm sometimes logs that one when it cancels its own watch of a hook.
        assert "Warning" not in output.replace("Warning: watch ended with error", ""), output


def fetch(request, tls):
    """The status and the body."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    try:
        response = opener.open(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()
