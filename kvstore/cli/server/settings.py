"""Node configuration. Precedence: flags, KVSTORE_* variables, the --config file, defaults.

Flags, variables, file keys and the documentation are all generated from or checked against `SETTINGS`. Unknown
KVSTORE_* variables are ignored, because Kubernetes sets some (KVSTORE_PORT) for a service named kvstore.

Invariant: `resolve` returns a valid configuration, or raises StartRefused naming the source of the bad value.
Invariant: a setting in the file is never taken for a label or a member, which would silently leave it unset.
"""

import difflib
import tomllib
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvstore.base.decoding import decode_text
from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.base.policy_document import PolicyDocument
from kvstore.cli.server.host_memory import node_budget
from kvstore.cli.server.initial_credentials import read_credentials
from kvstore.cli.server.root_token_file import read_root_tokens
from kvstore.cli.server.secret_file import read_secrets
from kvstore.cli.sizes import parse_size
from kvstore.cli.text_input import read_bounded
from kvstore.server.config.node import WILDCARD_HOSTS, NodeConfig, Phase, ReadMode, split_address
from kvstore.server.config.security import refuse_open_node

_PASTED = {"\xa0": "a non-breaking space", "\u201c": "curly quotes", "```": "a Markdown code fence"}
LOG_FORMATS = ("text", "json")
LOG_LEVELS = ("debug", "info", "warning", "error")
PROCESSES_MAX = 64  # every node gossips with and reports to the rest of the cluster
SUPERVISED = "_KVSTORE_SUPERVISED"  # an environment variable with the settings of a supervisor's node, as JSON


@dataclass(frozen=True, slots=True)
class ServeSettings:
    """All that `kvstore serve` needs to run."""

    config: NodeConfig
    log_format: str
    log_level: str
    secret_file: Path | None = None  # to be read again when the secret is changed
    warnings: tuple[str, ...] = ()  # logged at startup
    root_token_file: Path | None = None
    processes: int = 1
    initial_credentials: PolicyDocument | None = None
    values: Mapping[str, Any] = field(default_factory=dict, compare=False)  # as given, by setting name


def _text(raw: Any) -> str:
    if not isinstance(raw, str) or not raw:
        raise ValueError("must be a non-empty string")
    return raw


def _path(raw: Any) -> Path:
    if "\0" in _text(raw):
        raise ValueError("a path cannot contain a NUL character")
    try:
        return Path(raw).expanduser()
    except RuntimeError:
        raise ValueError(f"{raw!r} names an unknown user's home directory") from None


def _number(raw: Any) -> int:
    try:
        if not isinstance(raw, bool | float):
            return int(raw)
    except TypeError, ValueError:
        pass
    raise ValueError(f"{raw!r} is not a whole number")


def _seconds(raw: Any) -> float:
    try:
        if not isinstance(raw, bool):
            return float(raw)
    except TypeError, ValueError, OverflowError:
        pass
    raise ValueError(f"{raw!r} is not a number")


def _processes(raw: Any) -> int:
    count = _number(raw)
    if not 1 <= count <= PROCESSES_MAX:
        raise ValueError(f"must be 1 to {PROCESSES_MAX}")
    return count


def _switch(raw: Any) -> bool:
    if isinstance(raw, bool):
        return raw
    word = str(raw).lower()
    if word in ("1", "true", "yes", "on"):
        return True
    if word in ("0", "false", "no", "off", ""):
        return False
    raise ValueError(f"{raw!r} is neither true nor false")


def _names(raw: Any) -> dict[str, str]:
    """`a=x,b=y`, or a table of texts in the file."""
    if isinstance(raw, dict):
        if not all(isinstance(value, str) for value in raw.values()):
            raise ValueError("values must be strings")
        return dict(raw)
    pairs: dict[str, str] = {}
    for part in filter(None, str(raw).split(",")):
        name, sign, value = part.strip().partition("=")
        if not sign or not name or not value:
            raise ValueError(f"{part!r} is not NAME=VALUE")
        if name in pairs:
            raise ValueError(f"{name!r} is given twice")
        pairs[name] = value
    return pairs


def _labels(raw: Any) -> dict[str, str]:
    labels = _names(raw)
    for name, value in labels.items():
        for character in name + value:
            if not character.isprintable():
                known = _PASTED.get(character) or unicodedata.name(character, "an invisible character").lower()
                raise ValueError(f"the label {name!r} = {value!r} contains U+{ord(character):04X} ({known}); retype it")
    return labels


def _members(raw: Any) -> dict[str, str]:
    members = _names(raw)
    for name, address in members.items():
        try:
            split_address(address)
        except StartRefused as error:
            raise ValueError(f"member {name!r}: {error}") from None
    return members


def _addresses(raw: Any) -> tuple[str, ...]:
    if isinstance(raw, dict):
        raise ValueError("must be a string or an array, not a table")  # noqa: TRY004 - bad input
    parts = raw if isinstance(raw, list) else str(raw).split(",")
    return tuple(str(part).strip() for part in parts if str(part).strip())


def _entries(raw: Any) -> tuple[tuple[int, int], ...]:
    pairs = [part.partition(":") for part in _addresses(raw)]
    if not all(shard.isdecimal() and index.isdecimal() for shard, _, index in pairs):
        raise ValueError("must be SHARD:INDEX, or several of those separated by commas")
    return tuple((int(shard), int(index)) for shard, _, index in pairs)


def _choice(*allowed: str) -> Callable[[Any], str]:
    def parse(raw: Any) -> str:
        if raw not in allowed:
            raise ValueError(f"{raw!r} is not one of {', '.join(allowed)}")
        return str(raw)

    return parse


def _auth_mode(raw: Any) -> Phase:
    return Phase(_choice(Phase.ACCEPT, Phase.REQUIRE)(raw))


def _read_mode(raw: Any) -> ReadMode:
    return ReadMode(_choice(*ReadMode)(raw))


@dataclass(frozen=True, slots=True)
class Setting:
    """`name` is the flag without its dashes and, with dashes or underscores, the key in the file."""

    name: str
    field: str  # of NodeConfig, or of ServeSettings
    parse: Callable[[Any], Any]
    metavar: str
    help: str
    repeatable: bool = False

    @property
    def flag(self) -> str:
        return f"--{self.name}"

    @property
    def variable(self) -> str:
        return "KVSTORE_" + self.name.upper().replace("-", "_")


SETTINGS = (
    Setting("name", "name", _text, "NAME", "This node's name, unique in the cluster."),
    Setting("data", "data", _path, "DIR", "Data directory; created if missing."),
    Setting("processes", "processes", _processes, "N",
            "Run and supervise N nodes as one host, to use more cores: NAME, NAME.2 and so on, with consecutive ports. "
            "The host label defaults to NAME. [1]"),
    Setting("memory", "memory_bytes", parse_size, "SIZE",
            "Memory budget, such as 1GiB, without the page cache. --processes divide it; each needs 256MiB. "
            "[3/4 of the cgroup's limit or half of the machine, up to 4GiB per process]"),
    Setting("listen", "listen", _text, "HOST:PORT", "Listen address for clients, peers and metrics. [127.0.0.1:7001]"),
    Setting("advertise", "advertise", _text, "HOST:PORT", "Address for peers and clients to use. [same as --listen]"),
    Setting("etcd-listen", "etcd_listen", _addresses, "HOST:PORT[=KEYSPACE]",
            "Serve the etcd v3 API here. The keyspace is created if missing. Repeatable. [keyspace: etcd]", True),
    Setting("etcd-advertise", "etcd_advertise", _addresses, "HOST:PORT[=KEYSPACE]",
            "Address that etcd's member list gives to clients. Repeatable. [same as --etcd-listen, with the host of "
            "--advertise for a wildcard]", True),
    Setting("initial-cluster", "initial_cluster", _members, "n1=HOST:PORT,...",
            "Initial members, identical on each of them. Used only if the data directory is empty."),
    Setting("join", "join", _addresses, "HOST:PORT,...", "Join an existing cluster through any of these members."),
    Setting("first-start-file", "first_start_file", _path, "FILE",
            "A file outside the data volume, created once the node is a member. While it exists, a node with an empty "
            "data directory may join a cluster, but forms no new one. [in ~/.local/state/kvstore, for each --data]"),
    Setting("new-cluster", "new_cluster", _switch, "",
            "For disposable data: whenever the data directory is empty, form a new cluster although this node had "
            "data, even if its volume is only not mounted."),
    Setting("labels", "labels", _labels, "zone=a,host=b", "Failure domain labels, used to spread replicas."),
    Setting("cluster-secret-file", "cluster_secrets", _path, "FILE",
            "File with the shared cluster secret (two lines during rotation). It authenticates nodes to each other and "
            "encrypts gossip datagrams, but does not restrict clients. [derived from the root token]"),
    Setting("secret-mode", "secret_mode", lambda raw: Phase(_choice(*Phase)(raw)), "accept|send|require",
            "To add a secret to a running cluster, do a rolling restart in each mode, in this order. Only require "
            "rejects nodes without the secret. [require]"),
    Setting("insecure", "insecure", _switch, "",
            "Run beyond loopback without requiring both authentication and TLS. Anyone on the network may then be "
            "able to read and change everything."),
    Setting("root-token-file", "root_tokens", _path, "FILE",
            "Turn on client authentication. The file holds the root token (two lines during rotation), is the same "
            "on all nodes, and is reloaded on SIGHUP."),
    Setting("initial-credentials", "initial_credentials", lambda raw: read_credentials(_path(raw)), "FILE",
            "Credentials to create when this node founds a cluster, in the format of GET /v1/policy."),
    Setting("initial-role", "initial_role", _choice("active", "standby"), "active|standby",
            "The role of a cluster that this node founds. A standby refuses clients until it is promoted. [active]"),
    Setting("auth-mode", "auth_mode", _auth_mode, "accept|require",
            "With accept, callers without credentials keep full access; use it only during a rollout. [require]"),
    Setting("audit-log", "audit_log", _path, "FILE",
            "Append administrative actions, range deletes and denials to this file as JSON lines. [the node's log]"),
    Setting("tls-cert", "tls_cert", _path, "FILE", "This node's certificate (PEM); turns TLS on. Reloaded on change."),
    Setting("tls-key", "tls_key", _path, "FILE", "Private key of --tls-cert."),
    Setting("tls-ca", "tls_ca", _path, "FILE", "CA bundle that verifies node and client certificates."),
    Setting("tls-mode", "tls_mode", lambda raw: Phase(_choice(*Phase)(raw)), "accept|send|require",
            "Rollout phase: serve TLS beside plaintext, also use TLS to peers, or refuse plaintext. [require]"),
    Setting("read-mode", "read_mode", _read_mode, "index|lease",
            "Linearizable read method: ReadIndex, or a leader lease, which assumes bounded clock drift. [index]"),
    Setting("max-value-bytes", "value_bytes_max", _number, "BYTES", "Maximum value size. [1048576]"),
    Setting("tick-ms", "tick_ms", _number, "MS", "Raft tick interval. [50]"),
    Setting("heartbeat-ms", "heartbeat_ms", _number, "MS", "Leader heartbeat interval. [100]"),
    Setting("election-ms", "election_ms", _number, "MS",
            "Minimum election timeout; the maximum is twice this value. [1000]"),
    Setting("flush-interval-ms", "flush_interval_ms", _number, "MS", "Interval between state flushes to disk. [5000]"),
    Setting("map-bytes", "map_bytes", _number, "BYTES", "Address space for each database file (sparse). [256 GiB]"),
    Setting("min-free-bytes", "min_free_bytes", parse_size, "SIZE",
            "Refuse writes when the disk has less free space. [1GiB, or a quarter of a disk below 4GiB]"),
    Setting("reserve-bytes", "reserve_bytes", _number, "BYTES",
            "Disk space reserved for compaction on a full disk; 0 = none. A disk below 4GiB gets less. [256 MiB]"),
    Setting("start-timeout-ms", "start_timeout_ms", _number, "MS", "Timeout for bootstrapping or joining. [60000]"),
    Setting("gossip-ms", "gossip_ms", _number, "MS",
            "Gossip probe interval; the other gossip timers scale with it. [1000]"),
    Setting("dashboard-writes", "dashboard_writes", _switch, "",
            "Allow editing keys and controlling runs in the dashboard. The API accepts writes regardless."),
    Setting("allowed-origins", "allowed_origins", _addresses, "ORIGIN,...",
            "Web origins, such as https://kv.example.com, whose pages may use this node from a browser."),
    Setting("dead-after", "dead_after_seconds", _number, "SECONDS",
            "Downtime after which a node's replicas are rebuilt elsewhere. Bootstrap only: use the same value on all "
            "initial members. Change it later with `kvctl settings set dead_after_seconds=N`. [300]"),
    Setting("consistency-check-seconds", "consistency_check_seconds", _number, "SECONDS",
            "How often the replicas of each shard are compared; 0 = only on demand. [21600]"),
    Setting("scrub-seconds", "scrub_seconds", _seconds, "SECONDS",
            "Pause between two readings of all files to find damage; 0 = never. [86400]"),
    Setting("scrub-rate", "scrub_bytes_per_second", _number, "BYTES",
            "Most bytes that the scrub reads per second. [4 MiB]"),
    Setting("accept-loss", "accepted_losses", _entries, "SHARD:INDEX,...",
            "Continue without a logged write that depends on a damaged record. The stopped shard names the value."),
    Setting("defrag-seconds", "defrag_seconds", _seconds, "SECONDS",
            "Least pause between automatic defragmentations as the disk fills; 0 = only once it is full. [3600]"),
    Setting("slow-request-ms", "slow_request_ms", _number, "MS",
            "Log reads and writes slower than this, with a timing breakdown; 0 = off. [1000]"),
    Setting("log-format", "log_format", _choice(*LOG_FORMATS), "text|json", "Format of the log on stderr. [text]"),
    Setting("log-level", "log_level", _choice(*LOG_LEVELS), "LEVEL", "debug, info, warning or error. [info]"),
)  # fmt: skip
_BY_NAME: Mapping[str, Setting] = {setting.name: setting for setting in SETTINGS}
_LABEL_NAMES = ("name", "data")  # settings, but also plausible labels if the setting is given elsewhere


def read_file(path: Path, given: Set[str] = frozenset()) -> dict[str, Any]:
    """The settings of a TOML file, by setting name. `given` names those from other sources. Raises StartRefused."""
    text = ""
    try:
        text = decode_text(read_bounded(path, MIB))
        table = tomllib.loads(text)
    except OSError as error:
        raise StartRefused(f"--config {path}: {error.strerror}") from None
    except RecursionError:
        raise StartRefused(f"--config {path}: nested too deeply") from None
    except ValueError as error:
        suspects = "".join(f"; the file contains {name}" for mark, name in _PASTED.items() if mark in text)
        raise StartRefused(f"--config {path}: not TOML: {error}{suspects}") from None
    values: dict[str, Any] = {}
    for key, value in table.items():
        name = key.replace("_", "-")
        for inner in _nested_keys(value):
            is_label = name == "labels" and inner in _LABEL_NAMES and (inner in table or inner in given)
            if _is_setting(inner) and not is_label:
                raise StartRefused(f"--config {path}: {_misplaced(inner, key)}")
        if name in values:
            raise StartRefused(f"--config {path}: {name} is set twice, with dashes and with underscores; remove one")
        if name not in _BY_NAME:
            close = difflib.get_close_matches(name, _BY_NAME, n=1)
            guess = f"; did you mean {close[0]!r}?" if close else ""
            raise StartRefused(f"--config {path}: unknown key {key!r}{guess}")
        values[name] = value
    return values


def _nested_keys(value: Any) -> Iterator[str]:
    """The keys of all tables in a TOML value, at any depth."""
    pending = [value]
    while pending:
        one = pending.pop()
        if isinstance(one, dict):
            yield from one
            pending += one.values()
        elif isinstance(one, list):
            pending += one


def _is_setting(key: str) -> bool:
    """Also true for a setting's flag or variable, and for a typo in a name of several words."""
    name = key.lower().replace("_", "-").removeprefix("kvstore-").removeprefix("--")
    compound = [known for known in _BY_NAME if "-" in known]
    return name in _BY_NAME or bool(difflib.get_close_matches(name, compound, n=1, cutoff=0.9))


def _misplaced(key: str, table: str) -> str:
    problem = f"{key!r} is a setting, but it is inside the table [{table}]; move it above [{table}] and any other table"
    if key.isalpha() and table.replace("_", "-") in ("labels", "initial-cluster"):
        return f'{problem}. If it belongs there, replace the table with {table} = "{key}=VALUE,..."'
    return problem


def resolve(*, flags: Mapping[str, Any], variables: Mapping[str, str], config_file: Path | None) -> ServeSettings:
    """Merge the three sources. `flags` is keyed by setting name, with None for unset. Raises StartRefused."""
    if config_file is None and variables.get("KVSTORE_CONFIG"):
        config_file = Path(variables["KVSTORE_CONFIG"])
    given = {one.name for one in SETTINGS if flags.get(one.name) is not None or one.variable in variables}
    from_file = read_file(config_file, given) if config_file else {}
    chosen: dict[str, Any] = {}
    values: dict[str, Any] = {}
    secret_file: Path | None = None
    root_token_file: Path | None = None
    warnings: list[str] = []
    for setting in SETTINGS:
        if flags.get(setting.name) is not None:
            raw, source = flags[setting.name], setting.flag
        elif setting.variable in variables:
            raw, source = variables[setting.variable], setting.variable
        elif setting.name in from_file:
            raw, source = from_file[setting.name], f"{setting.name} in {config_file}"
        else:
            continue
        values[setting.name] = raw
        try:
            chosen[setting.field] = setting.parse(raw)
            if setting.field == "cluster_secrets":
                secret_file = _path(raw)
                chosen[setting.field] = read_secrets(secret_file)
            elif setting.field == "root_tokens":
                root_token_file = _path(raw)
                chosen[setting.field] = read_root_tokens(root_token_file)
        except ValueError as error:
            raise StartRefused(f"{source}: {error}") from None
    for name in ("name", "data"):
        if name not in chosen:
            raise StartRefused(f"--{name} is missing (or KVSTORE_{name.upper()}, or {name} in the --config file)")
    for name in ("auth-mode", "initial-credentials"):
        if name in values and root_token_file is None:
            raise StartRefused(f"--{name} needs --root-token-file; without it, authentication is off")
    log_format, log_level = chosen.pop("log_format", "text"), chosen.pop("log_level", "info")
    processes, initial_credentials = chosen.pop("processes", 1), chosen.pop("initial_credentials", None)
    chosen["memory_bytes"] = node_budget(chosen.get("memory_bytes"), processes, warnings.append)
    if "tls_mode" in chosen and "tls_cert" not in chosen:
        raise StartRefused("--tls-mode needs --tls-cert, --tls-key and --tls-ca")
    _fill_advertise(chosen)
    config = NodeConfig(**chosen)
    refuse_open_node(config)
    return ServeSettings(
        config=config,
        log_format=log_format,
        log_level=log_level,
        secret_file=secret_file,
        warnings=tuple(warnings),
        root_token_file=root_token_file,
        processes=processes,
        initial_credentials=initial_credentials,
        values=values,
    )


def _fill_advertise(chosen: dict[str, Any]) -> None:
    """With a wildcard --listen address, take the advertised address from --initial-cluster."""
    host, _ = split_address(chosen.get("listen", NodeConfig.__dataclass_fields__["listen"].default))
    if host not in WILDCARD_HOSTS or "advertise" in chosen:
        return
    own = chosen.get("initial_cluster", {}).get(chosen["name"])
    if own is None:
        raise StartRefused(f"--advertise is missing: others can't reach a node at {host}")
    chosen["advertise"] = own
