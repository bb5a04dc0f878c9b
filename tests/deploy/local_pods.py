"""Stands in for the kubelet: runs a Pod's commands and variables as local processes, with its volumes as directories.

Invariant: every cluster DNS name and wildcard address is replaced with a loopback address before a process starts.
"""

import base64
import contextlib
import os
import re
import ssl
import subprocess
import sys
from pathlib import Path

from kvstore.system.child_process import tie_to_parent
from tests.deploy.chart import ROOT
from tests.deploy.control_plane import fetch
from tests.deploy.release import set_status


def address_of(pod_name):
    return f"127.0.0.{10 + int(pod_name.rpartition('-')[2])}"


class LocalPods(contextlib.ExitStack):
    def __init__(self, plane, folder):
        super().__init__()
        self._plane, self._folder = plane, folder

    def volume(self, pod, name):
        return self._folder / pod["metadata"]["name"] / name

    def mount(self, pod):
        """Creates or refreshes the volumes."""
        for volume in pod["spec"]["volumes"]:
            folder = self.volume(pod, volume["name"])
            folder.mkdir(parents=True, exist_ok=True)
            for source in volume.get("projected", {"sources": [volume]})["sources"]:
                for name, content in self._files(pod, source).items():
                    (folder / ".new").write_text(content)
                    (folder / ".new").replace(folder / name)

    def _files(self, pod, source):
        base = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        if "serviceAccountToken" in source:
            path = f"{base}/serviceaccounts/{pod['spec']['serviceAccountName']}/token"
            answer = self._plane.call("POST", path, {"spec": {}})
            return {source["serviceAccountToken"]["path"]: answer["status"]["token"]}
        if "downwardAPI" in source:
            return {item["path"]: _field(pod, item) for item in source["downwardAPI"]["items"]}
        if wanted := source.get("secret"):
            stored = self._plane.call("GET", f"{base}/secrets/{wanted.get('secretName') or wanted['name']}")["data"]
            files = {key: base64.b64decode(value).decode() for key, value in stored.items()}
        elif wanted := source.get("configMap"):
            files = self._plane.call("GET", f"{base}/configmaps/{wanted['name']}").get("data", {})
        else:
            return {}
        return {item["path"]: files[item["key"]] for item in wanted["items"]} if "items" in wanted else files

    def _process(self, pod, container, command=None):
        mounts = {one["mountPath"]: self.volume(pod, one["name"]) for one in container["volumeMounts"]}
        paths = re.compile(f"({'|'.join(mounts)})(?![\\w-])")
        variables = {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)

        def localize(text):
            domain = rf"\.kvstore\.{pod['metadata']['namespace']}\.svc"
            text = re.sub(rf"(kvstore-\d+){domain}", lambda found: address_of(found[1]), text)
            text = re.sub(r"0\.0\.0\.0", lambda _: address_of(pod["metadata"]["name"]), text)
            assert ".svc:" not in text, text
            return paths.sub(lambda found: str(mounts[found[1]]), text)

        for one in container["env"]:
            variables[one["name"]] = expand(one["value"]) if "value" in one else _field(pod, one["valueFrom"])
        environment = {name: localize(value) for name, value in variables.items()} | {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "PYTHONPATH": str(ROOT),
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(self._plane.port),
        }
        words = [localize(expand(word)) for word in command or container["command"] + container.get("args", [])]
        return {"args": words, "env": environment, "cwd": self._folder, "text": True}

    def run(self, pod, *command, init=""):
        """Runs the pod's container, or the init container of this name, to its end, or another command in it."""
        spec = pod["spec"]
        (container,) = [one for one in spec["initContainers"] if one["name"] == init] if init else spec["containers"]
        return subprocess.run(**self._process(pod, container, command), capture_output=True, timeout=180)

    def mount_credentials(self, pod):
        """Only those for the API server."""
        volumes = [one for one in pod["spec"]["volumes"] if one["name"] == "kubernetes"]
        self.mount(pod | {"spec": pod["spec"] | {"volumes": volumes}})

    def run_without_cluster(self, pod):
        """Runs the prepare Job with a kvctl that lists no node to drain."""
        (self._folder / "kvctl").write_text("#!/bin/sh\necho []\n")
        (self._folder / "kvctl").chmod(0o700)
        path = f"PATH={self._folder}:{Path(sys.executable).parent}"
        return self.run(pod, "env", path, *pod["spec"]["containers"][0]["command"])

    def run_job_without_cluster(self, pod):
        """Also reports its success."""
        self.mount_credentials(pod)
        done = self.run_without_cluster(pod)
        assert done.returncode == 0, done.stderr
        set_status(self._plane, pod, phase="Succeeded")

    def start(self, pod):
        self.mount(pod)
        for container in pod["spec"].get("initContainers", []):
            done = self.run(pod, init=container["name"])
            assert done.returncode == 0, done.stderr
        return self._spawn(pod)

    def pre_stop(self, pod, *, seconds=None):
        """Starts the hook. `seconds` replaces its last argument, the longest wait."""
        *command, default = pod["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        return self._spawn(pod, [*command, str(seconds or default)], stderr=subprocess.PIPE)

    def _spawn(self, pod, command=None, **options):
        arguments = self._process(pod, pod["spec"]["containers"][0], command)
        process = subprocess.Popen(**arguments, **options, preexec_fn=tie_to_parent())
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def passes(self, pod, probe):
        """Like the kubelet, it presents no credentials and does not verify the certificate."""
        (container,) = pod["spec"]["containers"]
        get = container[probe]["httpGet"]
        (port,) = [one["containerPort"] for one in container["ports"] if one["name"] == get["port"]]
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        with contextlib.suppress(OSError):
            url = f"{get['scheme'].lower()}://{address_of(pod['metadata']['name'])}:{port}{get['path']}"
            return fetch(url, tls)[0] == 200
        return False


def _field(pod, source):
    path = source["fieldRef"]["fieldPath"]
    if label := re.fullmatch(r"metadata\.labels\['(.+)'\]", path):
        return pod["metadata"]["labels"].get(label[1], "")
    if path == "status.podIPs":
        return address_of(pod["metadata"]["name"])
    part, name = path.split(".")
    return pod[part][name]
