"""Which protections a node has: for the check at its start, its log, its status, `kvctl doctor` and the dashboard.

Invariant: beyond loopback, a node requires authentication and TLS, or is configured as insecure.
"""

from collections.abc import Iterable

from kvstore.base import documents
from kvstore.base.errors import StartRefused
from kvstore.base.loopback import is_loopback
from kvstore.server.config.node import EtcdAddress, NodeConfig, Phase, split_address

OFF = "off"

# protection -> (name, the flag that turns it on, the flag of its phase, the risk unless it is required)
_PROTECTIONS = {
    "authentication": (
        "authentication",
        "--root-token-file",
        "--auth-mode",
        "anyone who can connect can read and change all data, and add or remove members",
    ),
    "secret": ("the cluster secret", "--cluster-secret-file", "--secret-mode", "anyone can pose as a node"),
    "tls": ("TLS", "--tls-cert", "--tls-mode", "unencrypted connections can be read and altered on the network"),
}
PROTECTIONS = tuple(_PROTECTIONS)


def refuse_open_node(config: NodeConfig) -> None:
    """Raises StartRefused."""
    missing = lacking(config, ("authentication", "tls"))
    if missing and not config.insecure and (exposed := _exposed(config)):
        raise StartRefused(
            f"{exposed[0]} is beyond loopback, so this node needs {named(missing)}, or --insecure. For a new cluster, "
            f"give it {flags_for(config, missing)}. If its cluster runs without, give it --insecure, and then turn "
            "them on in phases, as docs/security.md describes"
        )


def required_by(config: NodeConfig) -> tuple[str, ...]:
    return tuple(protection for protection, phase in _phases(config).items() if phase == Phase.REQUIRE)


def lacking(config: NodeConfig, protections: Iterable[str]) -> list[str]:
    """Those that the node does not require. A protection that only a later release knows is ignored."""
    phases = _phases(config)
    return [one for one in protections if phases.get(one, Phase.REQUIRE) != Phase.REQUIRE]


def named(protections: Iterable[str]) -> str:
    return _joined([_PROTECTIONS[one][0] for one in protections])


def flags_for(config: NodeConfig, protections: Iterable[str]) -> str:
    """What to add to the configuration so that the node requires them."""
    phases = _phases(config)
    flags = [_PROTECTIONS[one][1] if phases[one] == OFF else f"{_PROTECTIONS[one][2]} require" for one in protections]
    return _joined(flags + ["--tls-key", "--tls-ca"] * ("--tls-cert" in flags))


def _joined(parts: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))


def security_status(config: NodeConfig) -> documents.Security:
    phases = _phases(config)
    return {
        "beyond_loopback": bool(_exposed(config)),
        "open": _is_open(config),
        "authentication": phases["authentication"],
        "tls": phases["tls"],
        "secret": phases["secret"],
        "gossip": "plain" if phases["secret"] in (OFF, Phase.ACCEPT) else "encrypted",
        "warnings": security_warnings(config),
    }


def security_warnings(config: NodeConfig) -> list[str]:
    """On loopback, only a partial setup gets a warning, since it could be mistaken for protection."""
    phases = _phases(config)
    warnings = []
    for protection, (name, flag, mode_flag, risk) in _PROTECTIONS.items():
        phase = phases[protection]
        if phase in (Phase.ACCEPT, Phase.SEND):
            warnings.append(f"{name} is not required yet ({mode_flag} {phase}): {risk}")
        elif phase == OFF and protection == "secret" and phases["tls"] != OFF:
            warnings.append(f"{name} is off (no {flag}): gossip datagrams can be read and forged, even with TLS")
        elif phase == OFF and _exposed(config):
            warnings.append(f"{name} is off (no {flag}): {risk}")
    if _is_open(config):
        warnings[0] = f"open to the network; {warnings[0]}"
    return warnings


def _phases(config: NodeConfig) -> dict[str, str]:
    return {
        "authentication": str(config.auth_mode) if config.root_tokens else OFF,
        "tls": str(config.tls_mode) if config.tls_cert else OFF,
        "secret": str(config.secret_mode) if config.cluster_secrets or config.root_tokens else OFF,
    }


def _exposed(config: NodeConfig) -> list[str]:
    """The flags whose addresses are beyond loopback. Advertised ones count: a proxy may forward them to loopback."""
    hosts = {f"--listen {config.listen}": split_address(config.listen)[0]}
    hosts[f"--advertise {config.advertise_address}"] = split_address(config.advertise_address)[0]
    for flag, addresses in (("--etcd-listen", config.etcd_listen), ("--etcd-advertise", config.etcd_advertise)):
        hosts |= {f"{flag} {one}": EtcdAddress.parse(one).host for one in addresses}
    return [flag for flag, host in hosts.items() if not is_loopback(host)]


def _is_open(config: NodeConfig) -> bool:
    """Whoever can pose as a node bypasses authentication, so the secret must be required too."""
    phases = _phases(config)
    closed = phases["authentication"] == phases["secret"] == Phase.REQUIRE
    return bool(_exposed(config)) and not closed
