"""Starts servers of the etcd API: a kvstore cluster, and etcd itself."""

import collections
import contextlib
import dataclasses
import os
import subprocess
import time

from kvstore.base.child_process import tie_to_parent
from kvstore.testing import START_SECONDS_MAX, LocalCluster, ThreadedCluster
from kvstore.testing.ports import free_port
from tests.etcd.clients import GatewayClient, Refused


def free_address():
    return f"127.0.0.1:{free_port()}"


def wait_serving(address):
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        try:
            with GatewayClient(address) as client:
                return client.call("Range", key=b"ready")
        except (OSError, Refused):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)


class _Nodes(LocalCluster):
    def __init__(self, nodes, addresses, **settings):
        super().__init__(nodes, **settings)
        self._etcd = addresses

    def _config(self, name, *rest):
        return dataclasses.replace(super()._config(name, *rest), etcd_listen=(self._etcd[name],))


class EtcdCluster(ThreadedCluster):
    """Each node serves the keyspace "etcd" on a port that it keeps across restarts."""

    def __init__(self, nodes=3, **settings):
        super().__init__(nodes)
        self._etcd = collections.defaultdict(free_address)
        self._cluster = _Nodes(nodes, self._etcd, **settings)
        self.nodes, self.address = self._cluster.nodes, self._cluster.address

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            stack.push(super().__enter__())
            if not any(self.credentials.values()):
                for name in self.nodes:
                    wait_serving(self.etcd_address(name))
            stack.pop_all()
        return self

    def etcd_address(self, name):
        return self._etcd[name]


@contextlib.contextmanager
def run_etcd(folder):
    """Run one etcd member in `folder`, and yield its HOST:PORT."""
    address, peer = free_address(), f"http://{free_address()}"
    command = (
        f"etcd --listen-client-urls=http://{address} --advertise-client-urls=http://{address} "
        f"--listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"
    )
    environment = {"PATH": os.environ["PATH"]}
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            command.split(), cwd=folder, env=environment, stdout=log, stderr=log, preexec_fn=tie_to_parent()
        )
    try:
        wait_serving(address)
        yield address
    finally:
        process.kill()
        process.wait()
