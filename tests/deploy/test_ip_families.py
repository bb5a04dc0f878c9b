"""The chart's pods in IPv4-only, IPv6-only and dual-stack clusters: real nodes, started as the chart renders them.

The pods share a private network that has only loopback, and a private hosts file that stands in for the cluster's DNS.
Each has ports of its own, because they all listen on the wildcard address.
"""

import base64
import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.system.child_process import tie_to_parent
from kvstore.testing.polling import eventually
from kvstore.testing.secure import secure_flags
from tests.deploy.chart import ROOT, needs, render

pytestmark = needs("helm", "unshare", "nsenter", "ip", "curl")

PODS = 4  # the last one joins
PORT, ETCD_PORT = 7001, 2379
DOMAIN = "kvstore.db.svc"


class Pods(contextlib.ExitStack):
    def __init__(self, folder, addresses):
        """As in Kubernetes, the headless Service's names lead to the first of each pod's addresses."""
        super().__init__()
        self._folder, self._addresses = folder, addresses
        secure_flags(folder / "credentials", [f"*.{DOMAIN}"])
        (folder / "credentials/secret").rename(folder / "credentials/cluster")
        (folder / "hosts").write_text("".join(f"{addresses[0]} kvstore-{one}.{DOMAIN}\n" for one in range(PODS)))
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        self.containers = [self._render(number) for number in range(PODS)]

    def start(self):
        steps = ["ip link set lo up", *(f"mount --bind {one} /etc/{one}" for one in ("hosts", "nsswitch.conf"))]
        steps += [
            f"ip addr del {one} dev lo"
            for one in ("127.0.0.1/8", "::1/128")
            if one.split("/")[0] not in self._addresses
        ]
        script = " && ".join([*steps, "echo ready", "exec cat"])
        command = ["unshare", "--map-root-user", "--net", "--mount", "sh", "-c", script]
        holder = self._spawn(args=command, cwd=self._folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert holder.stdout.readline() == b"ready\n"
        self._enter = ["nsenter", f"--target={holder.pid}", "--user", "--preserve-credentials", "--net", "--mount"]
        for number, container in enumerate(self.containers):
            (self._folder / str(number)).mkdir()
            self._spawn(**self._process(number, container["command"]))

    def run(self, number, *command):
        return subprocess.run(**self._process(number, command), capture_output=True, text=True, timeout=120)

    def fetch(self, url, *options):
        """The body, or None. Like the kubelet, it does not verify the certificate."""
        done = self.run(0, "curl", "--silent", "--fail", "--insecure", "--globoff", "--max-time", "10", *options, url)
        return None if done.returncode else done.stdout

    @property
    def authorized(self):
        return "--header", f"Authorization: Bearer {(self._folder / 'credentials/root-token').read_text()}"

    def _render(self, number):
        values = {
            "replicas": PODS,
            "port": PORT + number,
            "etcd": {"listeners": [{"name": "etcd", "port": ETCD_PORT + number, "keyspace": "k8s"}]},
            "zones": {"source": "none"},
            "rememberFirstStart": False,
            "settings": {"min-free-bytes": 0},
        }
        return render(values)["StatefulSet/kvstore"]["spec"]["template"]["spec"]["containers"][0]

    def _spawn(self, **options):
        process = self.enter_context(subprocess.Popen(**options, preexec_fn=tie_to_parent()))
        self.callback(process.kill)
        return process

    def _process(self, number, command):
        fields = {
            "metadata.name": f"kvstore-{number}",
            "metadata.namespace": "db",
            "spec.nodeName": f"machine-{number}",
            "status.podIPs": ",".join(self._addresses),
        }
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
        for one in self.containers[number]["env"]:
            text = one["value"] if "value" in one else fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            text = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)
            text = re.sub(rf"(kvstore-(\d)\.{DOMAIN}):\d+", lambda found: f"{found[1]}:{PORT + int(found[2])}", text)
            text = text.replace("/var/lib/kvstore", str(self._folder / str(number)))
            variables[one["name"]] = text.replace("/etc/kvstore", str(self._folder / "credentials"))
        return {"args": [*self._enter, *command], "env": variables}


def in_url(address):
    return f"[{address}]" if ":" in address else address


@pytest.mark.slow
@pytest.mark.parametrize(
    "addresses", [["::1"], ["127.0.0.1"], ["127.0.0.1", "::1"], ["::1", "127.0.0.1"]], ids=",".join
)
def test_pods_form_a_cluster_and_serve_on_each_of_their_addresses(tmp_path, addresses):
    with Pods(tmp_path, addresses) as pods:
        pods.start()
        for number, container in enumerate(pods.containers):
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                url = f"https://{in_url(addresses[0])}:{PORT + number}{container[probe]['httpGet']['path']}"
                eventually(lambda url=url: pods.fetch(url) is not None, seconds=180, what=url)

        def states():
            done = pods.run(PODS - 1, "kvctl", "-o", "json", "members")
            return done.returncode == 0 and [one["state"] for one in json.loads(done.stdout)]

        eventually(lambda: states() == ["alive"] * PODS, seconds=60)
        for number in range(PODS):

            def has_datagrams(number=number):
                metrics = pods.fetch(f"https://{in_url(addresses[0])}:{PORT + number}/metrics", *pods.authorized)
                return re.search(r'^kvstore_gossip_packets_total\{direction="received"\} [1-9]', metrics or "", re.M)

            eventually(has_datagrams, seconds=60)

        def etcd(address, number, path, **body):
            url = f"https://{in_url(address)}:{ETCD_PORT + number}/v3/{path}"
            return json.loads(eventually(lambda: pods.fetch(url, "--data", json.dumps(body), *pods.authorized)))

        for address in addresses:
            key = base64.b64encode(address.encode()).decode()
            etcd(address, 0, "kv/put", key=key, value=key)
            assert etcd(address, PODS - 1, "kv/range", key=key)["kvs"][0]["value"] == key
            assert pods.fetch(f"https://{in_url(address)}:{PORT}/healthz") is not None
        urls = [[f"https://kvstore-{one}.{DOMAIN}:{ETCD_PORT + one}"] for one in range(PODS)]
        eventually(
            lambda: [one["clientURLs"] for one in etcd(addresses[0], 0, "cluster/member/list")["members"]] == urls
        )
        hook = pods.run(1, *pods.containers[1]["lifecycle"]["preStop"]["exec"]["command"])
        assert hook.returncode == 0, hook.stderr


@pytest.mark.medium
def test_only_the_client_service_can_have_both_families():
    """A node that has not been upgraded listens on IPv4 only, so the names of peers keep to one family."""
    for policy in ("", "PreferDualStack"):
        objects = render({"clientService": {"ipFamilyPolicy": policy}})
        assert objects["Service/kvstore-client"]["spec"].get("ipFamilyPolicy", "") == policy
        assert "ipFamilyPolicy" not in objects["Service/kvstore"]["spec"]
