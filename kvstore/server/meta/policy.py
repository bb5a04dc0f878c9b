"""The access policy: credentials and tenant limits, stored as records of the meta group. The corrections of the
store's time and the cluster's role travel with it, since every node needs them too.

Keys of the system keyspace, under `policy/`: `credentials/NAME`, `tenants/NUMBER`, `time`, `site` and `version`.

Invariant: every change rewrites `policy/version` in the same batch, by compare-and-set. That key's revision is the
           policy's version, so a higher version is always the newer policy.
Invariant: a token is stored only as its SHA-256 hash.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from kvstore.base.errors import TooLarge
from kvstore.base.limits import (
    BATCH_OPERATIONS_MAX,
    ETCD_REQUEST_BYTES_DEFAULT,
    ETCD_TXN_OPERATIONS_DEFAULT,
    HISTORY_BYTES_DEFAULT,
    HISTORY_SECONDS_DEFAULT,
    MIB,
)
from kvstore.base.policy_document import Kind
from kvstore.base.site import Site
from kvstore.base.time_corrections import UNCORRECTED, Corrections
from kvstore.operations import Batch, Cas, Delete, Get, Put
from kvstore.server.meta.members import all_items
from kvstore.server.state.history import Settings
from kvstore.server.state.shard import ShardState

POLICY_BYTES_MAX = 2 * MIB  # every node holds the whole policy, and fetches it in one response
_VERSION_KEY = b"policy/version"
_TIME_KEY = b"policy/time"
_SITE_KEY = b"policy/site"
_CREDENTIALS = b"policy/credentials/"
TENANTS_PREFIX = b"policy/tenants/"

Access = Literal["read", "write", "admin"]  # each includes those before it
Role = Literal["", "monitor", "admin"]  # cluster-wide; "" = none
AlarmKind = Literal["NOSPACE", "CORRUPT"]


class Grant(msgspec.Struct, frozen=True):
    keyspace: str  # a name or a pattern
    access: Access
    prefix: bytes = b""


class Credential(msgspec.Struct, frozen=True, omit_defaults=True):
    """A principal, what it may do, and how it proves its identity."""

    name: str
    grants: tuple[Grant, ...] = ()
    role: Role = ""
    token_hash: bytes = b""  # empty: it has no token
    certificate: bool = False  # a client certificate with this common name identifies it
    created_ms: int = 0  # Unix time, like the other two
    expires_ms: int = 0  # 0 = never
    previous_hash: bytes = b""  # the token before the last rotation
    previous_expires_ms: int = 0
    removed_grants: tuple[Grant, ...] = ()  # see `policy_edits.change_grants`


class Alarm(NamedTuple):
    """Raised through the etcd API. It applies to the whole keyspace: `member` only tells alarms apart."""

    member: int
    kind: AlarmKind


class Tenant(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings of one keyspace. A quota or rate limit of 0 means unlimited."""

    quota_bytes: int = 0
    rate_limit: int = 0  # operations per second, over the whole cluster
    suspended: bool = False
    deleted: bool = False  # permanent: keyspace numbers are never reused
    history_seconds: int = HISTORY_SECONDS_DEFAULT  # 0 turns history off
    history_bytes: int = HISTORY_BYTES_DEFAULT  # per shard
    long_keys: bool = False  # fixed at creation
    etcd: bool = False  # fixed at creation: one shard that never splits, which the etcd API can serve
    alarms: tuple[Alarm, ...] = ()  # not a setting: exports and backups omit them
    max_txn_ops: int = ETCD_TXN_OPERATIONS_DEFAULT
    max_request_bytes: int = ETCD_REQUEST_BYTES_DEFAULT
    restoring: bool = False  # not a setting: it serves only a restore or import, which has not finished
    restored_copy: bool = False  # not a setting: it was restored under another name, and not declared live

    @property
    def matches_patterns(self) -> bool:
        """Whether a worker's pattern may select it."""
        return not (self.etcd or self.restoring or self.restored_copy)

    @property
    def kind(self) -> Kind:
        return "etcd" if self.etcd else "standard"

    def shard_settings(self, policy_version: int) -> Settings:
        return Settings(policy_version, self.history_seconds * 1_000, self.history_bytes, self.long_keys, self.etcd)


class Policy(msgspec.Struct, frozen=True):
    """Never modified: a change makes a new instance."""

    version: int = 0
    credentials: dict[str, Credential] = {}  # by name
    tenants: dict[int, Tenant] = {}  # by keyspace number
    corrections: Corrections = UNCORRECTED
    site: Site = Site()


def hash_token(token: str) -> bytes:
    """Tokens are long and random, so a fast hash is enough."""
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


def derive_secrets(root_tokens: Sequence[str]) -> tuple[bytes, ...]:
    """The cluster secrets of a node that has none configured. The formula is documented and must not change."""
    return tuple(hash_token(f"kvstore cluster secret:{token}").hex().encode() for token in root_tokens)


def policy_version(meta: ShardState) -> int:
    found = meta.get(_VERSION_KEY)
    return 0 if found is None else found.mod_revision


def read_site(meta: ShardState) -> Site:
    found = meta.get(_SITE_KEY)
    return Site() if found is None else msgspec.msgpack.decode(found.value, type=Site)


def _stored(meta: ShardState, prefix: bytes) -> dict[str, bytes]:
    return {item.key[len(prefix) :].decode(): item.value for item in all_items(meta, prefix, prefix[:-1] + b"0")}


def read_tenants(meta: ShardState) -> dict[int, Tenant]:
    stored = _stored(meta, TENANTS_PREFIX)
    return {int(number): msgspec.msgpack.decode(data, type=Tenant) for number, data in stored.items()}


def read_policy(meta: ShardState) -> Policy:
    time = meta.get(_TIME_KEY)
    return Policy(
        policy_version(meta),
        {name: msgspec.msgpack.decode(data, type=Credential) for name, data in _stored(meta, _CREDENTIALS).items()},
        read_tenants(meta),
        UNCORRECTED if time is None else msgspec.msgpack.decode(time.value, type=Corrections),
        read_site(meta),
    )


def policy_change(old: Policy, new: Policy) -> Batch:
    """The batch that turns `old` into `new`, and fails if the stored policy is no longer `old`. Raises TooLarge."""
    size = len(msgspec.msgpack.encode(new))
    if size > POLICY_BYTES_MAX and size > len(msgspec.msgpack.encode(old)):
        raise TooLarge(f"credentials and tenant limits may take {POLICY_BYTES_MAX // MIB} MiB; revoke unused tokens")
    before, after = _records(old), _records(new)
    writes: list[Put | Delete | Cas | Get] = [Cas(0, _VERSION_KEY, b"", old.version)]
    writes += [Delete(0, key) for key in before if key not in after]
    writes += [Put(0, key, msgspec.msgpack.encode(one)) for key, one in after.items() if before.get(key) != one]
    if len(writes) > BATCH_OPERATIONS_MAX:
        raise TooLarge(f"one request may change at most {BATCH_OPERATIONS_MAX - 1} credentials and tenants")
    return Batch(0, writes)


def _records(policy: Policy) -> Mapping[bytes, Credential | Tenant | Corrections | Site]:
    return {
        **({_TIME_KEY: policy.corrections} if policy.corrections.made else {}),
        **({_SITE_KEY: policy.site} if policy.site.epoch or policy.site.archive else {}),
        **{_CREDENTIALS + name.encode(): one for name, one in policy.credentials.items()},
        **{TENANTS_PREFIX + b"%d" % number: one for number, one in policy.tenants.items()},
    }
