"""Runs a real kube-apiserver on loopback, and calls it as an administrator."""

import contextlib
import json
import ssl
import subprocess
import urllib.error
import urllib.request

from kvstore.system.child_process import tie_to_parent
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port

TOKEN = "tester"


class Api:
    def __init__(self, port, folder):
        self.url = f"https://127.0.0.1:{port}"
        self._folder = folder
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=folder / "certs/ca.crt"))
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)

    def open(self, path, body=None, method=None):
        """The response, whatever its status. The default method is GET, or POST with a body."""
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(), headers, method=method)
        try:
            return self._opener.open(request, timeout=60)
        except urllib.error.HTTPError as error:
            return error

    def call(self, path, body=None, method=None, *, status=None):
        """The response's JSON. Without `status`, the call must succeed."""
        with self.open(path, body, method) as response:
            text = response.read()
        assert response.status in ((status,) if status else (200, 201)), f"{path}: {response.status} {text[:300]}"
        return json.loads(text)

    def status(self, path):
        with self.open(path) as response:
            return response.status

    def create(self, path, name, **fields):
        return self.call(path, {"metadata": {"name": name}, **fields}, status=201)

    def kubectl(self, *arguments):
        command = ["kubectl", "--kubeconfig=/dev/null", "--cache-dir=cache", f"--server={self.url}"]
        command += ["--certificate-authority=certs/ca.crt", f"--token={TOKEN}", *arguments]
        done = subprocess.run(command, cwd=self._folder, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout


def version(item):
    return int(item["metadata"]["resourceVersion"])


@contextlib.contextmanager
def api_server(folder, command):
    """Run a shell command that starts with `kube-apiserver`, and kill it afterwards.

    `folder` must hold `certs/ca.crt`, and `certs/node.crt` and `certs/node.key` for 127.0.0.1.
    """
    port = free_port()
    (folder / "users").write_text(f"{TOKEN},tester,1,system:masters\n")
    flags = (
        f"--secure-port={port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --cert-dir=. "
        "--endpoint-reconciler-type=none --service-cluster-ip-range=127.2.0.0/24 --token-auth-file=users "
        "--tls-cert-file=certs/node.crt --tls-private-key-file=certs/node.key --service-account-issuer=test "
        "--service-account-key-file=certs/node.crt --service-account-signing-key-file=certs/node.key"
    )
    with (log := folder / "api-server.log").open("w") as output:
        process = subprocess.Popen(
            ["bash", "-c", f"exec {command} {flags}"],
            cwd=folder,
            stdout=output,
            stderr=output,
            preexec_fn=tie_to_parent(),
        )
    api = Api(port, folder)

    def ready():
        assert process.poll() is None, log.read_text()[-3000:]
        with contextlib.suppress(OSError):
            return api.status("/readyz") == api.status("/api/v1/namespaces/default") == 200

    try:
        eventually(ready, seconds=180)
        yield api
    finally:
        process.kill()
        process.wait()
