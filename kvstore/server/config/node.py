"""Node configuration and its defaults. `kvstore serve` fills it from flags, KVSTORE_* variables and TOML.

Invariant: every instance is valid. The constructor raises StartRefused for a bad value.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from kvstore.base.errors import StartRefused
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.limits import DEAD_AFTER_SECONDS, DISK_RESERVE_BYTES, LMDB_MAP_BYTES, MIB, VALUE_BYTES_MAX, Limits
from kvstore.base.origins import normalize_origin
from kvstore.server.resources.memory import BUDGET_BYTES_DEFAULT, BUDGET_BYTES_MIN


class ReadMode(StrEnum):
    """How linearizable reads confirm leadership: ReadIndex, or a leader lease (assumes bounded clock drift)."""

    INDEX = "index"
    LEASE = "lease"


def timeout_scale(election_ms: int) -> float:
    """The factor for each time limit that spans round trips between nodes.

    Invariant: unscaled, those limits allow round trips of 400 ms. So any cluster works while its round trips take at
    most 0.4 of the election timeout.
    """
    return max(1.0, election_ms / 1_000)


class Phase(StrEnum):
    """A step in turning on a protection without downtime. Nodes in adjacent phases work together."""

    ACCEPT = "accept"  # accept both forms, send the unprotected one
    SEND = "send"  # accept both forms, send the protected one
    REQUIRE = "require"


_SECRETS_MAX = 8  # the new and the old one, each as stored and as decoded text, with and without a byte order mark
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_ETCD_ADDRESS = re.compile(rf"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{{1,5}})(?:=({_NAME.pattern}))?")
WILDCARD_HOSTS = ("0.0.0.0", "::")
ETCD_KEYSPACE = "etcd"


class EtcdAddress(NamedTuple):
    """Where the etcd API of a keyspace is served."""

    host: str
    port: int
    named: str = ""  # the keyspace after "="; without one, credentials may select another

    @classmethod
    def parse(cls, text: str, flag: str = "--etcd-listen") -> EtcdAddress:
        """Raises StartRefused."""
        match = _ETCD_ADDRESS.fullmatch(text)
        if match is None or int(match[2]) > 65_535:
            raise StartRefused(f"{flag} {text!r} is not HOST:PORT or HOST:PORT=KEYSPACE")
        if match[3] == DEFAULT_KEYSPACE_NAME:
            raise StartRefused(f"{flag} {text}: {match[3]} is not an etcd keyspace; choose another name")
        return cls(match[1].strip("[]"), int(match[2]), match[3] or "")

    @property
    def keyspace(self) -> str:
        return self.named or ETCD_KEYSPACE

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.address}={self.named}" if self.named else self.address


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """Times are milliseconds; addresses are HOST:PORT, an IPv6 host in brackets."""

    name: str
    data: Path
    listen: str = "127.0.0.1:7001"
    advertise: str = ""  # empty = listen
    etcd_listen: tuple[str, ...] = ()  # HOST:PORT[=KEYSPACE]
    etcd_advertise: tuple[str, ...] = ()  # likewise; replaces the keyspace's listen addresses in MemberList
    initial_cluster: Mapping[str, str] = field(default_factory=dict)  # name -> address, this node included
    join: tuple[str, ...] = ()
    first_start_file: Path | None = None  # while it exists, an empty directory forms no cluster; see meta/first_start
    new_cluster: bool = False  # form one despite that file
    initial_role: str = "active"  # or "standby": the role of a cluster that this node founds
    labels: Mapping[str, str] = field(default_factory=dict)
    cluster_secrets: tuple[bytes, ...] = field(default=(), repr=False)  # the first signs; all are accepted
    secret_mode: Phase = Phase.REQUIRE
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    tls_mode: Phase = Phase.REQUIRE
    root_tokens: tuple[str, ...] = field(default=(), repr=False)  # any turns authentication on; two during rotation
    auth_mode: Phase = Phase.REQUIRE  # ACCEPT still serves callers that send no credentials
    audit_log: Path | None = None  # None = the node's log
    insecure: bool = False  # run beyond loopback without requiring authentication and TLS
    read_mode: ReadMode = ReadMode.INDEX
    tick_ms: int = 50
    heartbeat_ms: int = 100
    election_ms: int = 1_000  # minimum timeout; the maximum is twice this
    value_bytes_max: int = VALUE_BYTES_MAX
    memory_bytes: int = BUDGET_BYTES_DEFAULT  # this node's budget; see memory.py
    map_bytes: int = LMDB_MAP_BYTES
    reserve_bytes: int = DISK_RESERVE_BYTES  # ballast file, released when the disk fills; 0 = none
    flush_interval_ms: int = 5_000
    consistency_check_seconds: int = 21_600  # between two checks of a shard; 0 = only on demand
    scrub_seconds: float = 86_400  # the pause between two passes; 0 = no periodic scrub
    scrub_bytes_per_second: int = 4 * MIB  # so a pass over large files can take longer than the interval
    accepted_losses: tuple[tuple[int, int], ...] = ()  # (shard, log index); see replica/losses.py
    defrag_seconds: float = 3_600  # the least pause between automatic defragmentations; 0 = only on a full disk
    slow_request_ms: int = 1_000  # slower requests are logged; 0 = off
    start_timeout_ms: int = 60_000  # time limit for bootstrapping or joining
    dashboard_writes: bool = False  # allow editing keys and controlling runs in the dashboard
    allowed_origins: tuple[str, ...] = ()  # web origins that may use the API, besides the node's own
    dead_after_seconds: int = DEAD_AFTER_SECONDS  # used at bootstrap; afterwards a cluster setting
    gossip_ms: int = 1_000  # probe interval; other gossip timings derive from it
    min_free_bytes: int | None = None  # with less free disk space, writes are refused; None = see disk_space.py

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise StartRefused(
                f"--name {self.name!r}: use 1 to 63 letters, digits, dots or dashes, starting with a letter or digit"
            )
        for name in ("join", "cluster_secrets", "root_tokens", "etcd_listen", "etcd_advertise"):
            if (value := getattr(self, name)) and isinstance(value, str | bytes):
                raise StartRefused(f"{name} is a tuple, not a single string: write {name}=(value,)")
        for address in (self.listen, self.advertise_address, *self.initial_cluster.values(), *self.join):
            split_address(address)
        if self.initial_cluster and self.join:
            raise StartRefused("--initial-cluster and --join are mutually exclusive: create a cluster or join one")
        if self.initial_cluster and self.name not in self.initial_cluster:  # the address only matters at bootstrap
            raise StartRefused(
                f"--initial-cluster must contain {self.name}={self.advertise_address}, this node's own name and address"
            )
        if self.first_start_file and Path(self.first_start_file).absolute().is_relative_to(Path(self.data).absolute()):
            raise StartRefused("--first-start-file must be outside --data, or it would be lost with the data")
        if self.initial_role not in ("active", "standby"):
            raise StartRefused("--initial-role must be active or standby")
        if len(set(self.initial_cluster.values())) != len(self.initial_cluster):
            raise StartRefused("--initial-cluster lists the same address twice")
        if not 0 < self.tick_ms <= self.heartbeat_ms <= self.election_ms // 4:
            raise StartRefused("times must satisfy 0 < tick <= heartbeat <= election / 4")
        if len(self.cluster_secrets) > _SECRETS_MAX:
            raise StartRefused(f"at most {_SECRETS_MAX} cluster secrets can be accepted")
        tls_files = (self.tls_cert, self.tls_key, self.tls_ca)
        if any(tls_files) and not all(tls_files):
            raise StartRefused("--tls-cert, --tls-key and --tls-ca must be given together")
        if not all(self.cluster_secrets):
            raise StartRefused("a cluster secret cannot be empty")
        if self.memory_bytes < BUDGET_BYTES_MIN:
            raise StartRefused(f"--memory must be at least {BUDGET_BYTES_MIN // MIB} MiB")
        if not 0 <= self.map_bytes < 2**63:
            raise StartRefused("--map-bytes must be 0 to 2^63 - 1")
        if self.min_free_bytes is not None and not 0 <= self.min_free_bytes < 2**60:
            raise StartRefused("--min-free-bytes must be 0 to 2^60 - 1")
        for origin in self.allowed_origins:
            try:
                normalize_origin(origin)
            except ValueError as error:
                raise StartRefused(f"--allowed-origins: {error}") from None
        self._check_background_checks()
        if self.slow_request_ms < 0:
            raise StartRefused("--slow-request-ms must be 0 (off) or more")
        if not 200 <= self.gossip_ms <= 60_000:
            raise StartRefused("--gossip-ms must be 200 to 60000")
        if not 1 <= self.dead_after_seconds <= 86_400:
            raise StartRefused("--dead-after must be 1 to 86400 seconds")
        if not 0 < self.value_bytes_max <= 3 * VALUE_BYTES_MAX:
            raise StartRefused(f"--max-value-bytes must be 1 to {3 * VALUE_BYTES_MAX}")
        self._check_authentication()
        self._check_etcd()

    @property
    def timeout_scale(self) -> float:
        return timeout_scale(self.election_ms)

    def _check_background_checks(self) -> None:
        if not 0 <= self.consistency_check_seconds <= 31_536_000:
            raise StartRefused("--consistency-check-seconds must be 0 (off) to 31536000")
        if not 0 <= self.scrub_seconds <= 31_536_000:
            raise StartRefused("--scrub-seconds must be 0 (off) to 31536000")
        if not 0 <= self.defrag_seconds <= 31_536_000:
            raise StartRefused("--defrag-seconds must be 0 (only on a full disk) to 31536000")
        if not 4_096 <= self.scrub_bytes_per_second <= 2**40:
            raise StartRefused("--scrub-rate must be 4096 to 2^40 bytes per second")

    def _check_etcd(self) -> None:
        taken = {split_address(self.listen)}
        for one in self.etcd_listeners:
            if one.port and (one.host, one.port) in taken:
                raise StartRefused(f"--etcd-listen {one.address}: each listener needs its own port")
            taken.add((one.host, one.port))
        served = {one.named for one in self.etcd_listeners}
        for text in self.etcd_advertise:
            one = EtcdAddress.parse(text, "--etcd-advertise")
            if one.host in WILDCARD_HOSTS or not one.port:
                raise StartRefused(f"--etcd-advertise {text}: clients cannot connect to this address")
            if one.named not in served:
                raise StartRefused(f"--etcd-advertise {text}: no --etcd-listen has the same =KEYSPACE part")

    @property
    def etcd_listeners(self) -> list[EtcdAddress]:
        return [EtcdAddress.parse(text) for text in self.etcd_listen]

    def _check_authentication(self) -> None:
        if len(self.root_tokens) > 2 or not all(isinstance(token, str) and token for token in self.root_tokens):
            raise StartRefused("root_tokens must be at most two non-empty strings")
        if self.auth_mode not in (Phase.ACCEPT, Phase.REQUIRE):
            raise StartRefused("--auth-mode must be accept or require")
        if self.root_tokens and self.auth_mode == Phase.REQUIRE and self.secret_mode != Phase.REQUIRE:
            raise StartRefused(
                f"--secret-mode {self.secret_mode} lets anyone act as a node and bypass authentication: "
                "use --auth-mode accept until all nodes run with --secret-mode require"
            )

    @property
    def advertise_address(self) -> str:
        return self.advertise or self.listen

    @property
    def limits(self) -> Limits:
        return Limits(value_bytes_max=self.value_bytes_max)


def split_address(address: str) -> tuple[str, int]:
    """HOST:PORT -> (host, port). Raises StartRefused."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not re.fullmatch(r"\d{1,10}", port) or not 0 <= int(port) <= 65_535:
        raise StartRefused(f"{address!r} is not HOST:PORT")
    return host.strip("[]"), int(port)
