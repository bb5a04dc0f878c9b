"""Connects nodes in separate network namespaces through a router namespace.

    clients, operators --- client |          | n1 --- eth0 of n1
    (the harness)                 |  router  | n2 --- eth0 of n2
                           detour |          | ...

Each node, and the harness, has a veth pair to the router, where the kernel forwards TCP and UDP. A cut link is a
blackhole rule. A slow or lossy link is routed through a TUN device (the detour), where this process delays, drops or
duplicates packets. This needs neither netem nor a packet filter, which many kernels lack, and it exercises real TCP
retransmission and timeouts.

Invariant: the rules reflect the links as of the latest `changed` call. A healthy link has no rule.
Invariant: a packet takes the detour at most once, because rules match on the incoming device.
Invariant: at most PACKETS_HELD_MAX packets are delayed at a time; more are dropped.
"""

import asyncio
import contextlib
import fcntl
import os
import random
import secrets
import socket
import struct
from collections.abc import Callable
from pathlib import Path

from jepsen.real.links import CLIENT, PORT, Link, Network
from jepsen.real.namespaces import TUN, NetworkNamespace

NETWORK = "10.77"
CLIENTS = f"{NETWORK}.0.2"
OPERATORS = f"{NETWORK}.0.3"
DETOUR = "detour"
DETOUR_TABLE = 100
CUT_PRIORITY, DETOUR_PRIORITY = 100, 200
PACKET_BYTES_MAX = 1 << 16
PACKETS_AT_ONCE = 64
PACKETS_HELD_MAX = 4_096
SECRET_BYTES = 32
_TUNSETIFF = 0x4004_54CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_SETTINGS = {
    "net/ipv4/ip_forward": "1",
    "net/ipv4/conf/all/rp_filter": "0",  # packets from the detour would fail the reverse-path check
    "net/ipv4/conf/default/rp_filter": "0",
    "net/ipv6/conf/default/disable_ipv6": "1",
}


class Router(Network):
    """A routed network. `home` is the harness's namespace; the cluster secret is written to `folder`."""

    carries_packets = True
    operators_from = (OPERATORS, 0)

    def __init__(self, rng: random.Random, home: NetworkNamespace, folder: Path) -> None:
        super().__init__()
        self._rng = rng
        self._home = home
        self._secret = folder / "secret"
        self.flags = ("--cluster-secret-file", str(self._secret), "--insecure")
        self._router: NetworkNamespace | None = None
        self._nodes: dict[str, NetworkNamespace] = {}
        self._names = {socket.inet_aton(CLIENTS): CLIENT}
        self._addresses = {CLIENT: CLIENTS}
        self._rules: set[str] = set()
        self._changing = asyncio.Lock()
        self._detour = -1
        self._held = 0
        self.packets_dropped = 0

    def addresses(self, number: int) -> tuple[str, str]:
        address = f"{NETWORK}.{number}.2:{PORT}"
        return address, address

    def before_exec(self, name: str) -> Callable[[], None]:
        return self._nodes[name].enter

    def inside[Made](self, name: str, work: Callable[[], Made]) -> Made:
        """Call a function inside the namespace without moving this thread."""
        return self._nodes[name].run(work)

    # -- life

    async def start(self) -> None:
        """Raises OSError."""
        self._secret.write_text(secrets.token_hex(SECRET_BYTES))
        self._router = NetworkNamespace.new()
        self._detour = self._router.run(_open_detour)
        self._router.ip(
            f"link set {DETOUR} up txqueuelen {PACKETS_HELD_MAX}",
            f"route add default dev {DETOUR} table {DETOUR_TABLE}",
        )
        self._join(self._home, CLIENT, 0, (CLIENTS, OPERATORS))
        rule = f"from {CLIENTS} to {OPERATORS} priority {CUT_PRIORITY} blackhole"
        self._router.ip(f"rule add {rule}", f"rule delete {rule}")  # fail early if the kernel lacks such rules
        asyncio.get_running_loop().add_reader(self._detour, self._arrived)

    async def add(self, name: str, *, listens: tuple[str, int], known_as: tuple[str, int]) -> None:
        assert listens == known_as
        address = listens[0]
        node = self._nodes[name] = await asyncio.to_thread(NetworkNamespace.new)
        await asyncio.to_thread(self._join, node, name, int(address.split(".")[2]), (address,))
        self._names[socket.inet_aton(address)] = name
        self._addresses[name] = address

    def _join(self, other: NetworkNamespace, name: str, number: int, addresses: tuple[str, ...]) -> None:
        """Connect `other` by a veth pair: `name` on the router's side, eth0 and the default route on the other."""
        assert self._router is not None
        gateway = f"{NETWORK}.{number}.1"
        self._router.ip(
            f"link add name {name} type veth peer name eth0 netns {other.path}",
            f"address add {gateway}/24 dev {name}",
            f"link set dev {name} up",
        )
        other.ip(
            "link set lo up",
            *(f"address add {address}/24 dev eth0" for address in addresses),
            "link set eth0 up",
            f"route add default via {gateway}",
        )

    async def open(self, name: str, pid: int) -> None:
        """Nothing to do: the kernel tracks the node's sockets."""

    def shut(self, name: str) -> None:
        """Do nothing: the kernel resets a dead node's connections and refuses new ones."""

    async def close(self) -> None:
        if self._detour >= 0:
            asyncio.get_running_loop().remove_reader(self._detour)
            os.close(self._detour)
            self._detour = -1
        for namespace in (*self._nodes.values(), self._router):
            if namespace is not None:
                namespace.close()
        self._secret.unlink(missing_ok=True)

    # -- links

    async def changed(self) -> None:
        assert self._router is not None
        async with self._changing:
            wanted = {rule for pair, link in self._links.items() if (rule := self._rule(pair, link)) is not None}
            commands = [f"rule add {rule}" for rule in sorted(wanted - self._rules)]
            commands += [f"rule delete {rule}" for rule in sorted(self._rules - wanted)]
            if commands:
                await asyncio.to_thread(self._router.ip, *commands)
            self._rules = wanted

    def _rule(self, pair: tuple[str, str], link: Link) -> str | None:
        """Return the routing rule for a link, or None for plain forwarding.

        Operators use a different address from clients, so no rule matches their traffic.
        """
        source, target = pair
        if link.plain or not self._addresses.keys() >= {source, target}:
            return None
        which = f"iif {source} from {self._addresses[source]} to {self._addresses[target]}"
        if link.cut:
            return f"{which} priority {CUT_PRIORITY} blackhole"
        return f"{which} priority {DETOUR_PRIORITY} lookup {DETOUR_TABLE}"

    # -- the detour

    def _arrived(self) -> None:
        for _ in range(PACKETS_AT_ONCE):
            try:
                packet = os.read(self._detour, PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            source, target = self._names.get(packet[12:16]), self._names.get(packet[16:20])  # RFC 791, section 3.1
            if source is not None and target is not None:
                self._carry(self.link(source, target), packet)

    def _carry(self, link: Link, packet: bytes) -> None:
        if link.cut or self._rng.random() < link.loss:
            self.packets_dropped += 1
            return
        for _ in range(2 if self._rng.random() < link.doubled else 1):
            seconds = link.delay + link.jitter * self._rng.uniform(-1, 1)
            if seconds <= 0:
                self._back(packet)
            elif self._held < PACKETS_HELD_MAX:
                self._held += 1
                asyncio.get_running_loop().call_later(seconds, self._back_late, packet)
            else:
                self.packets_dropped += 1

    def _back_late(self, packet: bytes) -> None:
        self._held -= 1
        self._back(packet)

    def _back(self, packet: bytes) -> None:
        if self._detour >= 0:
            with contextlib.suppress(OSError):  # drop the packet if the device is full or going down
                os.write(self._detour, packet)


def _open_detour() -> int:
    """Open the TUN device in the calling thread's namespace. Raises OSError."""
    for name, value in _SETTINGS.items():
        path = Path("/proc/sys", name)
        if path.exists():
            path.write_text(value)
    descriptor = os.open(TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", DETOUR.encode(), _IFF_TUN | _IFF_NO_PI))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
