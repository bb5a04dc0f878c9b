"""Tells the addresses whose traffic never leaves the machine. Cheap to import, for clients."""

import ipaddress


def is_loopback(host: str) -> bool:
    """Host names other than localhost do not count, because their resolution can change."""
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_loopback_address(address: str) -> bool:
    """For [USER:PASSWORD@]HOST:PORT."""
    return is_loopback(address.rpartition("@")[2].rpartition(":")[0].strip("[]"))
