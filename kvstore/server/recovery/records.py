"""Brings a recovered meta group up to date with what the survivors know: their cached policies and their shards.

Invariant: surveys and plans hold no token hash. A lost credential is therefore named, and cannot be restored.
Invariant: the policy's version ends above every one that a node or shard has seen, since they ignore lower ones.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from kvstore.base.ids import META_SHARD
from kvstore.base.shards import ShardDescriptor
from kvstore.base.time_corrections import UNCORRECTED, Corrections
from kvstore.operations import Cas, Delete, Mutation, Put, Restore
from kvstore.server.meta.keyspaces import KeyspaceRecord, encode_keyspace, keyspace_key
from kvstore.server.meta.policy import Credential, Policy, Tenant, policy_change
from kvstore.server.recovery.findings import Finding, Kind
from kvstore.server.state.history import Settings


class PolicySeen(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    version: int = 0
    credentials: dict[str, str] = {}  # by name: a digest of the record
    tenants: dict[int, Tenant] = {}
    corrections: Corrections = UNCORRECTED

    @classmethod
    def of(cls, policy: Policy) -> PolicySeen:
        digests = {
            name: hashlib.sha256(msgspec.msgpack.encode(one)).hexdigest()[:16]
            for name, one in policy.credentials.items()
        }
        return cls(policy.version, digests, policy.tenants, policy.corrections)


class RecordsSeen(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A meta replica, as of the end of the log that recovery would keep."""

    keyspaces: dict[str, int]
    policy: PolicySeen
    removed: tuple[str, ...] = ()  # node ids


class RecordRepairs:
    def __init__(self, kept: RecordsSeen, policies: Sequence[PolicySeen], names: Mapping[int, str]) -> None:
        """`names` are the keyspace names in any copy of the meta group."""
        self._kept = kept
        self._newest = max((kept.policy, *policies), key=lambda one: one.version)
        self._tenants = dict(self._newest.tenants)
        self._version = self._newest.version
        self.names = dict(names) | {number: name for name, number in kept.keyspaces.items()}
        self.findings: list[Finding] = []
        self._records: list[Mutation] = []

    def add_keyspace(self, first: ShardDescriptor, node: str, settings: Sequence[Settings]) -> None:
        """Account for a surviving keyspace, given its first shard, a node that keeps it and all shards' settings."""
        number, latest = first.keyspace, max(settings, default=None)
        if any(policy.tenants.get(number, Tenant()).deleted for policy in (self._kept.policy, self._newest)):
            return
        if latest is not None and latest.version > self._newest.version:
            self._version = max(self._version, latest.version)
            self._tenants[number] = msgspec.structs.replace(
                self._tenants.get(number, Tenant()),
                history_seconds=latest.history_ms // 1_000,
                history_bytes=latest.history_bytes,
                long_keys=latest.long_keys,
                etcd=latest.etcd,
            )
        if number in self._kept.keyspaces.values():
            return
        if number not in self.names or self.names[number] in self._kept.keyspaces:
            self.names[number] = f"recovered-{number}"
        name = self.names[number]
        record = KeyspaceRecord(name, number, first.id, (node,))  # that node has the shard, so nothing is founded
        self._records.append(Put(0, keyspace_key(name), encode_keyspace(record)))
        text = f"its record was lost; number {number} now has this name, which clients and grants must use"
        self._report("keyspace", text, keyspace=name, repaired=False)

    def entries(self) -> list[list[Mutation]]:
        """The log entries to append. Call once, after `add_keyspace`."""
        entries: list[list[Mutation]] = [[one] for one in self._records]
        if self._version > self._kept.policy.version:
            entries += [
                [Restore(0, b"", self._version, [])],
                _writes(Policy(), Policy(corrections=self._newest.corrections)),
            ]
            entries += [*self._tenant_entries(), *self._credential_entries()]
        return entries

    def _tenant_entries(self) -> Iterator[list[Mutation]]:
        for number, tenant in sorted(self._tenants.items()):
            before = self._kept.policy.tenants.get(number, Tenant())
            if tenant != before and not (tenant.deleted or before.deleted):  # carry_out repeats the deletions
                yield _writes(Policy(), Policy(tenants={number: tenant}))
                name = self.names.get(number, f"number {number}")
                self._report("keyspace", "its latest settings and limits are restored", keyspace=name, repaired=True)

    def _credential_entries(self) -> Iterator[list[Mutation]]:
        before, after = self._kept.policy.credentials, self._newest.credentials
        for name in sorted(before.keys() | after.keys()):
            if name not in after:
                yield _writes(Policy(credentials={name: Credential(name)}), Policy())
                self._report("credential", f"credential {name!r} had been revoked, and is revoked again", repaired=True)
            elif name not in before:
                self._report("credential", f"credential {name!r} is lost: create it again", repaired=False)
            elif before[name] != after[name]:
                text = (
                    f"credential {name!r} has an OLDER token, expiry or grants again: revoke it, or repeat the change"
                )
                self._report("credential", text, repaired=False)

    def _report(self, kind: Kind, text: str, *, keyspace: str = "", repaired: bool) -> None:
        self.findings.append(
            Finding(kind=kind, repaired=repaired, message=text, keyspace=keyspace, shards=(META_SHARD,))
        )


def _writes(old: Policy, new: Policy) -> list[Mutation]:
    """The change without its condition. It raises the policy's version."""
    operations = policy_change(old, new).operations
    return [
        Put(0, one.key, b"") if isinstance(one, Cas) else one
        for one in operations
        if isinstance(one, Put | Delete | Cas)
    ]
