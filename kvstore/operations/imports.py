"""The operation that copies an etcd cluster into an etcd keyspace. server/state/etcd_import.py executes it."""

from typing import Annotated, Literal

import msgspec

from kvstore.operations.keys import Restore
from kvstore.operations.leases import LEASE_PAGE_MAX, LEASE_TTL_MS_MAX

LeaseId = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
LeaseTtlMs = Annotated[int, msgspec.Meta(ge=1, le=LEASE_TTL_MS_MAX)]
Action = Literal["begin", "resume", "copy", "finish"]


class ImportStep(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Every step can be repeated, and returns Restored.

    begin   Claims an empty keyspace for the source, and sets its revision.
    resume  Returns the import's revision and the last key copied. The revision is 0 once `finish` has begun.
    copy    Creates leases whose TTLs do not run yet, and stores records. Keys must ascend from step to step.
    finish  Starts the TTLs of a page of leases. Returns the next step's `key`, which is empty after the last page.
    """

    action: Action
    source: Annotated[str, msgspec.Meta(max_length=64)]  # identifies the cluster and key range
    leases: list[LeaseId] = []  # one per record; 0 = none
    grants: Annotated[list[tuple[LeaseId, LeaseTtlMs]], msgspec.Meta(max_length=LEASE_PAGE_MAX)] = []


class Import(Restore, tag=55, gc=False):
    """A Restore that attaches keys to leases, and leaves the shard at exactly `revision`."""

    step: ImportStep


RemainingTtls = Annotated[list[tuple[LeaseId, LeaseTtlMs]], msgspec.Meta(max_length=LEASE_PAGE_MAX)]


class TimedImport(Import, tag=64, gc=False):
    """A `finish` step that starts only these leases, each with the time that it had left. A renewal gives the TTL."""

    remaining_ms: RemainingTtls
