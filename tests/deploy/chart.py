"""Renders the Helm chart without a cluster."""

import contextlib
import http.server
import json
import shutil
import socket
import socketserver
import subprocess
import threading
from pathlib import Path

import pytest
import yaml

from tests.manual.pages import BLOCK, PAGES

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/kvstore"
MANIFEST = ROOT / "deploy/kubernetes/kvstore.yaml"
ZONE = "topology.kubernetes.io/zone"


def needs(*programs):
    missing = [name for name in programs if not shutil.which(name)]
    return pytest.mark.skipif(bool(missing), reason=f"not installed: {missing}")


def manual(word):
    """The commands of the one block in the chart's manual that has this word."""
    (block,) = [code for *_, code in BLOCK.findall(PAGES["kubernetes.md"]) if word in code]
    return block.replace("\\\n", "").strip().splitlines()


def template(values, *, chart=CHART):
    command = ["helm", "template", "kvstore", chart, "--kubeconfig=/dev/null", "--namespace=db", "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def render(values, *, chart=CHART):
    """The objects, by KIND/NAME."""
    done = template(values, chart=chart)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.load_all(done.stdout, getattr(yaml, "CSafeLoader", yaml.SafeLoader)))
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in objects}


@contextlib.contextmanager
def serving(handler, tls=None, host="127.0.0.1"):
    """A stand-in for a server that a pod talks to."""

    class Server(http.server.HTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

        def server_bind(self):  # without the reverse lookup of its name
            socketserver.TCPServer.server_bind(self)
            self.server_port = self.server_address[1]

    with Server((host, 0), handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server
        finally:
            server.shutdown()
