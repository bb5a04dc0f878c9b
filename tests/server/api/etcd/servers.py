"""Starts servers of the etcd API: a kvstore cluster, and etcd itself."""

import contextlib
import os
import subprocess
import time
from collections import Counter

from kvstore.system.child_process import tie_to_parent
from kvstore.testing import START_SECONDS_MAX, ThreadedCluster
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port
from tests.server.api.etcd.clients import GatewayClient, Refused


def free_address():
    return f"127.0.0.1:{free_port()}"


def wait_serving(address):
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        try:
            with GatewayClient(address) as client:
                return client.call("Range", key=b"ready")
        except OSError, Refused:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)


class EtcdCluster(ThreadedCluster):
    """Each node serves the keyspace "etcd" on a port that it keeps across restarts."""

    def __init__(self, nodes=3, **settings):
        super().__init__(nodes, **{"etcd_listen": ("127.0.0.1:0",), **settings})

    def memory(self, name):
        return self.nodes[name].multiraft.environment.memory

    def hold_placement(self):
        """Stop rebalancing, and wait until each shard is on the three nodes that will keep it.

        A new cluster of four moves replicas at once. A move that has begun still finishes, and the node that it leaves
        keeps its copy for some seconds, so three copies alone prove nothing.
        """
        placement = self.nodes["n1"].admin.placement
        self._call(placement.set_settings({"rebalance": False}))
        eventually(lambda: all(one["state"] != "running" for one in self._call(placement.operators())))

        def copies():
            return Counter(group for node in self.nodes.values() for group in list(node.multiraft.core.replicas))

        eventually(lambda: set(copies().values()) == {3})

    def wait_agreed(self):
        """Wait until the replicas of each shard have applied the same entries, with the same resulting revision."""
        deadline = time.monotonic() + START_SECONDS_MAX
        while True:
            positions = {
                (group, replica.state.applied_index, replica.state.revision)
                for node in self.nodes.values()
                for group, replica in list(node.multiraft.core.replicas.items())
                if replica.state is not None
            }
            if len(positions) == len({group for group, _, _ in positions}):
                return
            assert time.monotonic() < deadline, f"replicas differ in (shard, index, revision): {sorted(positions)}"
            time.sleep(0.01)


@contextlib.contextmanager
def run_etcd(folder, *flags):
    """Run one etcd member in `folder`, and yield its HOST:PORT."""
    address, peer = free_address(), f"http://{free_address()}"
    command = (
        f"etcd --listen-client-urls=http://{address} --advertise-client-urls=http://{address} "
        f"--listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"
    )
    environment = {"PATH": os.environ["PATH"]}
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [*command.split(), *flags], cwd=folder, env=environment, stdout=log, stderr=log, preexec_fn=tie_to_parent()
        )
    try:
        wait_serving(address)
        yield address
    finally:
        process.kill()
        process.wait()
