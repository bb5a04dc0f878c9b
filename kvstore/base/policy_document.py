"""Credentials and tenant limits as JSON: the form that the REST API and backups use.

Invariant: decoding checks every name and bound, so a decoded document is safe to store.
Invariant: defaults are omitted when encoding, so a new field does not change the checksum of an existing backup.
"""

import re
from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta

from kvstore.base.keyspace_patterns import WILDCARD, is_pattern, matches
from kvstore.base.limits import (
    ETCD_HISTORY_BYTES_DEFAULT,
    ETCD_REQUEST_BYTES_DEFAULT,
    ETCD_REQUEST_BYTES_MAX,
    ETCD_REQUEST_BYTES_MIN,
    ETCD_TXN_OPERATIONS_DEFAULT,
    ETCD_TXN_OPERATIONS_MAX,
    HISTORY_BYTES_DEFAULT,
    HISTORY_SECONDS_DEFAULT,
    KEY_BYTES_MAX,
)

GRANTS_MAX = 64  # per credential
DURATION_SECONDS_MAX = 3_650 * 86_400
HISTORY_UNLIMITED = DURATION_SECONDS_MAX  # as history_seconds
ONLY_ETCD = "only an etcd keyspace has max_txn_ops and max_request_bytes"
RESERVED_NAMES = ("root", "anonymous")
_NAME = "[A-Za-z0-9][A-Za-z0-9._-]{0,62}"

Name = Annotated[str, Meta(extra_json_schema={"pattern": f"^{_NAME}$"})]  # enforced by check_name
NameOrPattern = Annotated[str, Meta(extra_json_schema={"pattern": rf"^({_NAME}\*?|\*)$"})]
Access = Literal["read", "write", "admin"]
Role = Literal["", "monitor", "admin"]
Kind = Literal["standard", "etcd"]
Hash = Annotated[str, Meta(pattern="^([0-9a-f]{64})?$", max_length=64)]  # SHA-256; empty if there is no token
UnixMs = Annotated[int, Meta(ge=0, le=10**13)]
Lifetime = Annotated[int, Meta(ge=1, le=DURATION_SECONDS_MAX)]  # seconds from now
Limit = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]  # 0 = unlimited
TxnOps = Annotated[int, Meta(ge=1, le=ETCD_TXN_OPERATIONS_MAX)]
RequestBytes = Annotated[int, Meta(ge=ETCD_REQUEST_BYTES_MIN, le=ETCD_REQUEST_BYTES_MAX)]

FIXED_SETTINGS = ("kind", "long_keys")  # chosen when a keyspace is created
ETCD_LIMITS = {"max_txn_ops": ETCD_TXN_OPERATIONS_DEFAULT, "max_request_bytes": ETCD_REQUEST_BYTES_DEFAULT}
"""The settings that only an etcd keyspace has, with their defaults."""
KIND_DEFAULTS: dict[str, dict[str, int]] = {
    "standard": {
        "history_seconds": HISTORY_SECONDS_DEFAULT,
        "history_bytes": HISTORY_BYTES_DEFAULT,
        "long_keys": False,
    },
    "etcd": {
        "history_seconds": HISTORY_UNLIMITED,
        "history_bytes": ETCD_HISTORY_BYTES_DEFAULT,
        "long_keys": True,
        **ETCD_LIMITS,
    },
}


def check_name(name: str, what: str) -> None:
    if not re.fullmatch(_NAME, name):
        raise ValueError(f"a {what} name must be an ASCII letter or digit, then up to 62 letters, digits or . _ -")


def check_credential_name(name: str) -> None:
    check_name(name, "credential")
    if name.lower() in RESERVED_NAMES:
        raise ValueError(f"the name {name} is reserved")


class _Document(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class GrantEntry(_Document, frozen=True):
    """Access to the keys that start with a prefix, in a keyspace or in all that match a pattern such as `tenant-*`."""

    keyspace: NameOrPattern
    access: Access
    prefix: str = ""
    prefix_base64: bytes = b""

    def __post_init__(self) -> None:
        if WILDCARD in (stem := self.keyspace.removesuffix(WILDCARD)):
            raise ValueError("a pattern of keyspaces has one *, at its end")
        if self.keyspace != WILDCARD:
            check_name(stem, "keyspace")
        if self.prefix and self.prefix_base64:
            raise ValueError("a grant takes prefix or prefix_base64, not both")
        if len(self.prefix_bytes) > KEY_BYTES_MAX:
            raise ValueError(f"a grant takes a prefix of at most {KEY_BYTES_MAX} bytes")

    @classmethod
    def of(cls, keyspace: str, access: Access, prefix: bytes) -> GrantEntry:
        try:
            return cls(keyspace, access, prefix.decode())
        except UnicodeDecodeError:
            return cls(keyspace, access, prefix_base64=prefix)

    @property
    def prefix_bytes(self) -> bytes:
        return self.prefix_base64 or self.prefix.encode()

    def __str__(self) -> str:
        """As kvctl takes it."""
        prefix = self.prefix_bytes.decode(errors="backslashreplace")
        return f"{self.keyspace}:{self.access}" + (f":{prefix}" if prefix else "")

    def normalized(self) -> GrantEntry:
        """The form in which equal grants compare equal, however their prefixes were sent."""
        return self.of(self.keyspace, self.access, self.prefix_bytes)

    def shared_with(self, other: GrantEntry) -> GrantEntry | None:
        """The access that both give, if there is any."""
        keyspace = other.keyspace if matches(self.keyspace, other.keyspace) else self.keyspace
        shorter, longer = sorted((self.prefix_bytes, other.prefix_bytes), key=len)
        if not (matches(other.keyspace, keyspace) and longer.startswith(shorter)):
            return None
        return self.of(keyspace, min(self.access, other.access, key=get_args(Access).index), longer)


Grants = Annotated[tuple[GrantEntry, ...], Meta(max_length=GRANTS_MAX)]


class _Principal(_Document, frozen=True):
    name: Name
    grants: Grants = ()
    role: Role = ""
    certificate: bool = False

    def __post_init__(self) -> None:
        check_credential_name(self.name)

    @property
    def has_flexible_grants(self) -> bool:
        """Whether it needs `Feature.FLEXIBLE_GRANTS`: a node of 0.6 could not export it."""
        return any(is_pattern(grant.keyspace) for grant in self.grants)


class NewCredential(_Principal, frozen=True):
    """With `certificate`, a client certificate with this common name identifies it, and no token is issued."""

    expires_seconds: Lifetime | None = None


class Rotation(_Document, frozen=True):
    """The previous token stays valid for `grace_seconds`. The expiry changes only with `expires_seconds`."""

    grace_seconds: Annotated[int, Meta(ge=0, le=DURATION_SECONDS_MAX)] = 0
    expires_seconds: Lifetime | msgspec.UnsetType | None = msgspec.UNSET


class CredentialUpdate(_Document, frozen=True):
    """One atomic change. With `expires_seconds`, the credential expires that long from now, or never if it is null."""

    expires_seconds: Lifetime | msgspec.UnsetType | None = msgspec.UNSET
    add_grants: Grants = ()
    remove_grants: Grants = ()

    def __post_init__(self) -> None:
        if self.expires_seconds is msgspec.UNSET and not (self.add_grants or self.remove_grants):
            raise ValueError("an update needs expires_seconds, add_grants or remove_grants")
        if set(map(GrantEntry.normalized, self.add_grants)) & set(map(GrantEntry.normalized, self.remove_grants)):
            raise ValueError("an update cannot both add and remove a grant")


class CredentialEntry(_Principal, frozen=True):
    """A stored credential, with the SHA-256 hashes of its current and previous token."""

    token_hash: Hash = ""
    created_ms: UnixMs = 0
    expires_ms: UnixMs = 0
    previous_hash: Hash = ""
    previous_expires_ms: UnixMs = 0
    removed_grants: Grants = ()  # the latest that updates have removed

    @property
    def has_flexible_grants(self) -> bool:
        return bool(self.removed_grants) or super().has_flexible_grants

    def may_have_lost(self, grant: GrantEntry) -> bool:
        """Whether an update may have removed the grant, as opposed to the deletion of its keyspace."""
        return grant not in self.grants and (grant in self.removed_grants or len(self.removed_grants) == GRANTS_MAX)


class TenantEntry(_Document, frozen=True):
    """The settings of a keyspace. It is identified by name, because numbers differ between clusters."""

    keyspace: Name
    quota_bytes: Limit = 0
    rate_limit: Limit = 0
    suspended: bool = False
    history_seconds: Annotated[int, Meta(ge=0, le=DURATION_SECONDS_MAX)] = HISTORY_SECONDS_DEFAULT  # 0 = off
    history_bytes: Annotated[int, Meta(ge=1, le=(1 << 63) - 1)] = HISTORY_BYTES_DEFAULT
    long_keys: bool = False  # fixed at creation, so an import only checks it
    kind: Kind = "standard"  # likewise
    max_txn_ops: TxnOps = ETCD_TXN_OPERATIONS_DEFAULT
    max_request_bytes: RequestBytes = ETCD_REQUEST_BYTES_DEFAULT

    def __post_init__(self) -> None:
        check_name(self.keyspace, "keyspace")
        if self.kind == "etcd" and not (self.long_keys and self.history_seconds):
            raise ValueError("an etcd keyspace cannot turn off long keys or history")
        if self.kind != "etcd" and self.has_etcd_limits:
            raise ValueError(ONLY_ETCD)

    @property
    def has_etcd_limits(self) -> bool:
        """Whether it differs from ETCD_LIMITS."""
        return any(getattr(self, name) != default for name, default in ETCD_LIMITS.items())


class PolicyDocument(_Document, frozen=True):
    """Credentials and tenant limits, for backup and restore."""

    credentials: tuple[CredentialEntry, ...] = ()
    tenants: tuple[TenantEntry, ...] = ()

    def __post_init__(self) -> None:
        for names in ([one.name for one in self.credentials], [one.keyspace for one in self.tenants]):
            if len(set(names)) < len(names):
                raise ValueError("a credential or tenant is listed twice")
