"""`kvctl bundle --adopt`: the bundle of a running cluster, from copies of its hosts' settings.

Invariant: the bundle keeps each host's secrets, certificate and settings, so no client loses its access.
           A protection that a host lacks starts in the mode `accept`.
Invariant: the cluster is only read. It must accept the copies' credentials, and each running member needs a copy.
"""

import secrets
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
from cryptography import x509
from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.loopback import is_loopback_address
from kvstore.cli.deploy import node_settings
from kvstore.cli.deploy.contents import Files
from kvstore.cli.deploy.description import (
    ARCHIVE,
    ETC,
    ETCD_PORT,
    LOOPBACK_NAMES,
    SECRETS,
    SETTINGS_FILE,
    Bundle,
    Host,
    check_address,
)
from kvstore.cli.deploy.host_copy import HostCopy
from kvstore.cli.deploy.node_settings import PROTECTIONS
from kvstore.client.credentials import Credentials
from kvstore.remote.rest import Rest
from kvstore.server.config.node import Phase
from kvstore.server.meta.policy import derive_secrets
from kvstore.server.transport.certificates import hosts_of


@dataclass(frozen=True, slots=True)
class Adoption:
    bundle: Bundle
    files: Files  # those that a bundle does not derive
    warnings: list[str]


async def adopt(copies: Sequence[HostCopy], *, seconds: float, allow_http: bool) -> Adoption:
    """Raises ValueError, OSError, or CommandFailed if the cluster refuses or does not answer."""
    copies = sorted(copies, key=lambda copy: (copy.archive is not None, copy.host.name))  # the order of installation
    bundle = _describe(copies)
    files = _files(bundle, copies)
    async with _rest(copies, seconds, allow_http=allow_http) as rest:
        members = await rest.get("/v1/members", list[documents.Member])
        role = (await rest.routes()).get("role")
    if role == "standby" and bundle.archive:  # by hand, only the unit says so
        bundle = replace(bundle, archive=replace(bundle.archive, standby=True))
    return Adoption(bundle, files, [*_compare_members(bundle, members), *_warnings(copies)])


def _agreed[H: Hashable](what: str, values: Mapping[str, H | None]) -> H | None:
    """The value of all hosts that have one."""
    holders = {value: name for name, value in values.items() if value}
    if len(holders) > 1:
        raise ValueError(f"{' and '.join(holders.values())} differ in their {what}; all hosts of a bundle share that")
    return next(iter(holders), None)


def _describe(copies: Sequence[HostCopy]) -> Bundle:
    archives = [copy.archive for copy in copies if copy.archive]
    if len(archives) > 1:
        hosts = " and ".join(archive.host for archive in archives)
        raise ValueError(f"{hosts} each have a follower's settings in {ARCHIVE}/, and a bundle has one follower")
    bundle = Bundle(
        id=_agreed("bundle", {copy.host.name: copy.bundle_id for copy in copies}) or secrets.token_hex(8),
        hosts=tuple(copy.host for copy in copies),
        processes=_agreed("processes", {copy.host.name: copy.settings.processes for copy in copies}) or 1,
        etcd=all(one.settings.config.etcd_listen == (node_settings.listen(one.host, ETCD_PORT),) for one in copies),
        extra_names=tuple(_extra_names(copies)),
        archive=archives[0] if archives else None,
    )
    monitor = _agreed("monitoring credential", {copy.host.name: _monitor(copy) for copy in copies})
    return replace(bundle, monitor=monitor if monitor and monitor != "prometheus" else msgspec.UNSET)


def _monitor(copy: HostCopy) -> str | None:
    document = copy.settings.initial_credentials
    return document.credentials[0].name if copy.bundle_id and document and document.credentials else None


def _extra_names(copies: Sequence[HostCopy]) -> Iterator[str]:
    """The names in every certificate, other than the hosts' own."""
    named = [hosts_of(x509.load_pem_x509_certificate(cert)) for copy in copies if (cert := copy.file("tls-cert"))]
    own = {*LOOPBACK_NAMES, *(copy.host.address for copy in copies)}
    for name in named[0] if named else ():
        if name.lower() not in own and all(name in names for names in named):
            with suppress(ValueError):  # a wildcard
                check_address(name)
                yield name.lower()


def _files(bundle: Bundle, copies: Sequence[HostCopy]) -> Files:
    configs = {copy.host.name: copy.settings.config for copy in copies}
    tokens = _agreed("root token", {name: config.root_tokens for name, config in configs.items()})
    in_use = {name: one.cluster_secrets or derive_secrets(one.root_tokens) for name, one in configs.items()}
    cluster_secrets = _agreed("cluster secret", in_use)
    cas = {copy.host.name: ca for copy in copies if (ca := copy.file("tls-ca"))}
    _agreed("CA", {name: frozenset(x509.load_pem_x509_certificates(ca)) for name, ca in cas.items()})
    settings = {copy.host.name: _further_settings(bundle, copy) for copy in copies}
    files = {SETTINGS_FILE: node_settings.settings_toml(settings).encode()}
    if tokens:
        files[f"{SECRETS}/root-token"] = "".join(f"{token}\n" for token in tokens).encode()
    if cluster_secrets:
        written = next(filter(None, (copy.file("cluster-secret-file") for copy in copies)), None)
        files[f"{SECRETS}/secret"] = written or b"".join(secret + b"\n" for secret in cluster_secrets)
    if cas:
        files[f"{SECRETS}/ca.crt"] = next(iter(cas.values())).rstrip() + b"\n"  # a rotation appends to it
    for copy in copies:
        if (cert := copy.file("tls-cert")) and (key := copy.file("tls-key")):
            files |= {f"{copy.host.name}/node.crt": cert, f"{copy.host.name}/node.key": key}
        files |= {f"{ARCHIVE}/{name}": data for name, data in copy.follower.items()}
    return files


def _further_settings(bundle: Bundle, copy: HostCopy) -> dict[str, Any]:
    derived = node_settings.derived_settings(bundle, copy.host)
    given = {"listen": copy.settings.config.listen, **copy.settings.values}
    own = {
        name: value for name, value in given.items() if name not in node_settings.DECIDED and value != derived.get(name)
    }
    return own | dict.fromkeys(_lacking(copy), Phase.ACCEPT.value)


def _lacking(copy: HostCopy) -> list[str]:
    """The mode settings of the protections that the host lacks."""
    config = copy.settings.config
    present = (config.cluster_secrets or config.root_tokens, config.tls_cert, config.root_tokens)
    return [mode for mode, is_present in zip(PROTECTIONS, present, strict=True) if not is_present]


def _rest(copies: Sequence[HostCopy], seconds: float, *, allow_http: bool) -> Rest:
    configs = [copy.settings.config for copy in copies]
    ca_file = configs[0].tls_ca if all(config.tls_ca for config in configs) else None
    token = next((config.root_tokens[0] for config in configs if config.root_tokens), "")
    addresses = [copy.host.at(copy.host.port) for copy in copies]
    if not (ca_file or allow_http) and token and not all(map(is_loopback_address, addresses)):
        raise ValueError(
            "the cluster has no TLS, so its root token would be sent unencrypted. "
            f"To allow that, add --endpoints http://{addresses[0]}"
        )
    endpoints = tuple(f"{'https' if ca_file else 'http'}://{address}" for address in addresses)
    return Rest(endpoints, timeout=seconds, credentials=Credentials(endpoints, token=token, ca_file=ca_file))


def _compare_members(bundle: Bundle, members: Sequence[documents.Member]) -> Iterator[str]:
    """Yields a warning for each member that is left out."""
    nodes = {name: host.at(port) for host in bundle.hosts for name, port in host.nodes(bundle.processes).items()}
    addresses = {member["name"]: _normal(member["address"]) for member in members}
    for name, address in nodes.items():
        if addresses.get(name) != address:
            raise ValueError(f"a copy describes {name} at {address}, and the cluster has no such member")
    others = [member for member in members if member["name"] not in nodes]
    if running := [f"{one['name']} at {one['address']}" for one in others if one["state"] not in ("dead", "left")]:
        raise ValueError(
            f"no copy describes {', '.join(running)}: copy {ETC} from every host, and name the copies after --adopt"
        )
    for member in others:
        yield f"{member['name']} is down and has no copy, so the bundle leaves it out"


def _normal(address: str) -> str:
    host = Host.parse(f"member={address}")
    return host.at(host.port)


def _warnings(copies: Sequence[HostCopy]) -> Iterator[str]:
    if lacking := [what for mode, what in PROTECTIONS.items() if any(mode in _lacking(copy) for copy in copies)]:
        yield (
            f"the cluster runs without {' or '.join(lacking)}, and stays as open until you change the modes in "
            f"{SETTINGS_FILE}, as docs/adoption.md describes"
        )
    yield (
        f"the cluster does not know the token in {SECRETS}/prometheus-token: replace it with the one that Prometheus "
        "uses, or with a new one from kvctl tokens create NAME --role monitor"
    )
