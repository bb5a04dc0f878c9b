"""Picks loopback ports that are unlikely to be taken while a node is starting or stopped."""

import os
import random
import socket

WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
PORTS = range(20_000 + 1_500 * (WORKER % 8), 21_500 + 1_500 * (WORKER % 8))
"""One range per pytest-xdist worker, below the ephemeral ports that outgoing connections could take."""

_given: set[int] = set()


def free_port() -> int:
    while True:
        port = random.SystemRandom().choice(PORTS)
        if port in _given:  # its node may not be listening yet
            continue
        with socket.socket() as probe, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                datagrams.bind(("127.0.0.1", port))
            except OSError:
                continue
            _given.add(port)
            if len(_given) > len(PORTS) // 2:
                _given.clear()
            return port
