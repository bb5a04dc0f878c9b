"""What a bundle records about its cluster (bundle.json), and about each host in that host's folder (host.json).

Invariant: every instance is valid, and its texts need no quoting in a unit file, a shell or a file name.
"""

import ipaddress
import re
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Literal

import msgspec

from kvstore.base.policy_document import Name
from kvstore.cli.server.settings import PROCESSES_MAX

PORT = 7001
ETCD_PORT = 2379
HOSTS_MAX = 256
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")  # in every certificate that a bundle issues
BUNDLE_FILE, HOST_FILE = "bundle.json", "host.json"
SETTINGS_FILE, CLIENT_FILE = "settings.toml", "client.env"
SECRETS, ARCHIVE, PROMETHEUS, GRAFANA = "secrets", "archive", "prometheus", "grafana"
ETC = PurePosixPath("/etc/kvstore")
DATA = PurePosixPath("/var/lib/kvstore")
FIRST_START = PurePosixPath("/var/lib/kvstore-first-start")  # the folder of the unit's --first-start-file
LOGS = PurePosixPath("/var/log/kvstore")
PROGRAMS = "/opt/kvstore/bin"  # as the units have it
NODE_UNIT, FOLLOWER_UNIT = "kvstore.service", "kvstore-archive.service"
HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # from the services, by ProtectHome= and PrivateTmp=

_RESERVED = (BUNDLE_FILE, SETTINGS_FILE, CLIENT_FILE, SECRETS, ARCHIVE, PROMETHEUS, GRAFANA)
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,59}")  # leaves room for the suffix of --processes
_DNS_LABEL = r"[A-Za-z0-9]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?"
_DNS_NAME = re.compile(rf"(?=.{{1,253}}$)({_DNS_LABEL}\.)*(?![0-9]+$){_DNS_LABEL}")
_ADDRESS = re.compile(r"(?:\[(?P<v6>[^\]]*:[^\]]*)\]|(?P<host>[^:]*))(?::(?P<port>[0-9]{1,5}))?")
_BUCKET = re.compile(r"s3://[A-Za-z0-9._-]+(/[A-Za-z0-9._=+/-]*)?")
_DIRECTORY = re.compile(r"(/(?!\.\.?(/|$))[A-Za-z0-9._=+-]+)+")
_ENDPOINT = re.compile(r"https?://[A-Za-z0-9._:/\[\]-]+")
_SYSTEM_DIRECTORIES = ("/var", "/var/lib", "/var/log", "/etc", "/usr", "/opt")


def ip_of(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with suppress(ValueError):
        return ipaddress.ip_address(address)
    return None


def check_address(address: str) -> None:
    ip = ip_of(address)
    if "%" in address or (not _DNS_NAME.fullmatch(address) if ip is None else ip.is_unspecified or ip.is_multicast):
        raise ValueError(f"{address!r} is not a machine's DNS name or IP address")


class _Record(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    pass


class Host(_Record, frozen=True, kw_only=True):
    name: str
    address: str  # without brackets or a port
    port: int = PORT
    labels: dict[str, str] = {}

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise ValueError(f"bad host name {self.name!r}: use a letter or digit, then up to 59 of those or . _ -")
        if self.name.lower() in _RESERVED:
            raise ValueError(f"{self.name!r} is the name of another part of the bundle")
        check_address(self.address)
        for name, value in self.labels.items():
            if not _NAME.fullmatch(name) or not _NAME.fullmatch(value):
                raise ValueError(f"bad label {f'{name}={value}'!r}: use LABEL=VALUE with letters, digits or . _ -")
        if "host" in self.labels:
            raise ValueError("the label `host` is always the host's name")

    @classmethod
    def parse(cls, text: str) -> Host:
        """NAME=ADDRESS[:PORT][,LABEL=VALUE...]. Raises ValueError."""
        first, *rest = (part.strip() for part in text.split(","))
        name, sign, place = first.partition("=")
        found = _ADDRESS.fullmatch(f"[{place}]" if ":" in place and ip_of(place) else place)
        if not sign or found is None:
            raise ValueError(f"{text!r} is not NAME=ADDRESS[:PORT][,zone=ZONE]")
        labels = dict(part.partition("=")[::2] for part in rest)
        if len(labels) < len(rest):
            raise ValueError(f"{text!r} has a label twice")
        for label, value in labels.items():
            if ip_of(value.partition(":")[0]):
                raise ValueError(f"{label}={value} looks like another host: give each its own --host")
        address = found["v6"] or found["host"]
        address = str(ip_of(address) or address.lower().removesuffix("."))
        return cls(name=name, address=address, port=int(found["port"] or PORT), labels=labels)

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.address

    @property
    def is_loopback(self) -> bool:
        ip = ip_of(self.address)
        return ip.is_loopback if ip else self.address == "localhost"

    def at(self, port: int) -> str:
        return f"[{self.address}]:{port}" if self.is_ipv6 else f"{self.address}:{port}"

    def nodes(self, processes: int) -> dict[str, int]:
        """The port of each node, by name."""
        return {f"{self.name}.{step + 1}" if step else self.name: self.port + step for step in range(processes)}


class Archive(_Record, frozen=True, kw_only=True):
    url: str
    host: str  # runs the follower
    s3_endpoint: str = ""
    s3_instance_role: bool = False
    standby: bool | msgspec.UnsetType = msgspec.UNSET  # left out unless it is set

    def __post_init__(self) -> None:
        if self.s3_endpoint and not _ENDPOINT.fullmatch(self.s3_endpoint):
            raise ValueError(f"--s3-endpoint {self.s3_endpoint!r} is not an http:// or https:// URL")
        if _BUCKET.fullmatch(self.url):
            return
        if not _DIRECTORY.fullmatch(self.url):
            raise ValueError(
                f"--archive {self.url!r} is neither s3://BUCKET/PREFIX nor an absolute path of letters, digits and "
                ". _ = + -"
            )
        if self.s3_endpoint or self.s3_instance_role:
            raise ValueError("the --s3 options need an s3:// archive")
        if self.url in _SYSTEM_DIRECTORIES or any(
            PurePosixPath(self.url).is_relative_to(one) for one in (*HIDDEN, ETC, DATA, FIRST_START, LOGS)
        ):
            raise ValueError(f"the follower cannot keep an archive in {self.url}: use a volume such as /mnt/backup")

    @property
    def is_directory(self) -> bool:
        return self.url.startswith("/")


class Bundle(_Record, frozen=True, kw_only=True):
    format: Literal[1] = 1
    id: str  # tells this bundle's folders from another's
    hosts: tuple[Host, ...]
    processes: int = 1
    etcd: bool = False
    extra_names: tuple[str, ...] = ()  # in every certificate
    archive: Archive | None = None
    monitor: Name | msgspec.UnsetType = msgspec.UNSET  # Prometheus' credential, if it has another name than that

    def __post_init__(self) -> None:
        if not 1 <= len(self.hosts) <= HOSTS_MAX:
            raise ValueError(f"a bundle needs 1 to {HOSTS_MAX} hosts, each as --host NAME=ADDRESS")
        if not 1 <= self.processes <= PROCESSES_MAX:
            raise ValueError(f"--processes must be 1 to {PROCESSES_MAX}")
        for name in self.extra_names:
            check_address(name)
        _refuse_twins("name", [name.lower() for host in self.hosts for name in host.nodes(self.processes)])
        _refuse_twins("address", [host.address for host in self.hosts])
        for host in self.hosts:
            self._check_reachable(host)
        if self.archive and all(host.name != self.archive.host for host in self.hosts):
            raise ValueError(f"the archive's follower is on {self.archive.host!r}: choose another with --archive-host")

    def _check_reachable(self, host: Host) -> None:
        if not 1_024 <= host.port <= 65_536 - self.processes:
            raise ValueError(f"{host.name}: the port must be 1024 to {65_536 - self.processes}")
        if self.etcd and abs(host.port - ETCD_PORT) < self.processes:
            raise ValueError(f"{host.name}: its ports overlap those of the etcd API, which start at {ETCD_PORT}")
        if host.is_loopback and len(self.hosts) > 1:
            raise ValueError(f"{host.name}: other machines cannot reach {host.address}; kvstore dev runs on one")
        if host.is_ipv6 != self.hosts[0].is_ipv6:
            raise ValueError("either every host has an IPv6 address, or none; a DNS name stands for IPv4")


class HostRecord(_Record, frozen=True, kw_only=True):
    format: Literal[1] = 1
    bundle: str
    host: Host
    processes: int
    archive: Archive | None = None  # only on the follower's host


def _refuse_twins(what: str, values: list[str]) -> None:
    seen = set()
    for value in values:
        if value in seen:
            raise ValueError(f"two hosts or nodes have the {what} {value}")
        seen.add(value)
