"""The names, addresses and settings of the nodes that `kvstore serve --processes` runs as one host.

The first node has the configured name and ports. Node k is NAME.k, with every port raised by k - 1.

Invariant: only the first node founds a cluster, so each host has at most one founder, and none while another of the
           host's nodes has data.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

from kvstore.base.errors import StartRefused
from kvstore.node.supervisor.host_directory import has_data, node_directory
from kvstore.server.config.node import WILDCARD_HOSTS, EtcdAddress, NodeConfig, split_address

PORT_MAX = 65_535


@dataclass(frozen=True, slots=True)
class HostPlan:
    settings: Mapping[str, Any]  # of the whole host, by name
    nodes: Sequence[NodeConfig]

    def values(self, place: int) -> dict[str, Any]:
        """One node's settings by name. They never come from the configuration file again, so a restarted node cannot
        pick up a half-finished edit."""
        node = self.nodes[place]
        founders, join = dict(node.initial_cluster), list(node.join)
        siblings = [one for one in self.nodes if one is not node and has_data(one.data)]
        if len(founders) <= 1 and siblings:  # with an empty directory, the first node would found a second cluster
            founders, join = {}, list(dict.fromkeys([*join, *(one.advertise_address for one in siblings)]))
        return {
            **self.settings,
            "processes": 1,
            "memory": node.memory_bytes,
            "name": node.name,
            "data": str(node.data),
            "listen": node.listen,
            "advertise": node.advertise_address,
            "etcd-listen": list(node.etcd_listen),
            "etcd-advertise": list(node.etcd_advertise),
            "labels": dict(node.labels),
            "initial-cluster": founders,
            "join": join,
        }


def plan_host(config: NodeConfig, count: int, settings: Mapping[str, Any]) -> HostPlan:
    """Raises StartRefused."""
    _check_ports(config, count)
    labels = {**config.labels, "host": config.labels.get("host") or config.name}
    first = replace(config, data=node_directory(config.data, 1), labels=labels)
    seeds = tuple(dict.fromkeys([first.advertise_address, *config.join, *config.initial_cluster.values()]))
    others = [
        replace(
            first,
            name=f"{config.name}.{step + 1}",
            data=node_directory(config.data, step + 1),
            listen=_raised(config.listen, step),
            advertise=_raised(config.advertise_address, step),
            etcd_listen=_etcd_raised(config.etcd_listen, step),
            etcd_advertise=_etcd_raised(config.etcd_advertise, step),
            initial_cluster={},
            join=seeds,
        )
        for step in range(1, count)
    ]
    for node in others:
        for name, address in config.initial_cluster.items():
            if name == node.name or address == node.advertise_address:
                raise StartRefused(
                    f"--initial-cluster lists {name}={address}, but --processes {count} starts {node.name} at "
                    f"{node.advertise_address}: list only each host's first node, with ports that leave room"
                )
    return HostPlan(settings, [first, *others])


def _raised(address: str, step: int) -> str:
    return f"{address.rpartition(':')[0]}:{split_address(address)[1] + step}"


def _etcd_raised(addresses: Iterable[str], step: int) -> tuple[str, ...]:
    return tuple(str(one._replace(port=one.port + step)) for one in map(EtcdAddress.parse, addresses))


def _check_ports(config: NodeConfig, count: int) -> None:
    bound = [("--listen", config.listen), *(("--etcd-listen", one.address) for one in config.etcd_listeners)]
    advertised = [("--advertise", config.advertise_address)]
    advertised += [("--etcd-advertise", EtcdAddress.parse(one).address) for one in config.etcd_advertise]
    for flag, address in (*bound, *advertised):
        if not 0 < split_address(address)[1] <= PORT_MAX - count + 1:
            raise StartRefused(f"{flag} {address}: --processes {count} needs a port from 1 to {PORT_MAX - count + 1}")
    for (flag, address), (other_flag, other) in (*combinations(bound, 2), *combinations(dict.fromkeys(advertised), 2)):
        (host, port), (other_host, other_port) = split_address(address), split_address(other)
        shared = host == other_host or host in WILDCARD_HOSTS or other_host in WILDCARD_HOSTS
        if shared and 0 < abs(port - other_port) < count:
            raise StartRefused(
                f"{flag} {address} and {other_flag} {other} overlap: with --processes {count}, each takes {count} "
                "consecutive ports"
            )
