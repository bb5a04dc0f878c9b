"""Decides which writes pass in a keyspace that is at its quota: deletes, and begun work within its overdraft."""

from collections import Counter
from collections.abc import Sequence

from kvstore.base.errors import QuotaExceeded
from kvstore.operations import traits
from kvstore.operations.begun_work import work_of
from kvstore.operations.traits import Operation
from kvstore.server.meta.policy import Tenant
from kvstore.server.quotas.overdraft import drawn_bytes, overdraft_bytes
from kvstore.server.quotas.tenant_usage import Meter


def pass_quota(operations: Sequence[Operation], meter: Meter, tenant: Tenant) -> Counter[str]:
    """Returns what to add to `meter.drawn` once the frame is admitted. Raises KVError."""
    quota, overdrawn, drawn = tenant.quota_bytes, meter.usage.overdrawn, Counter[str]()
    refused: set[int] = set()
    message = f"the keyspace has reached its quota of {quota:,} bytes"
    spent = ""
    for operation in filter(traits.adds_data, operations):
        if overdrawn is None or (work := work_of(operation)) is None or (work == "leases" and tenant.etcd):
            refused.add(id(operation))  # etcd's clients expect NOSPACE for a grant too
        elif overdrawn.get(work, 0) + meter.drawn[work] >= overdraft_bytes(work, quota):
            refused.add(id(operation))
            spent = f", and has used up its overdraft for {work}: delete data, or raise the quota"
        else:
            drawn[work] += drawn_bytes(operation)
    if error := traits.over_limit(operations, lambda one: id(one) in refused, QuotaExceeded(message + spent)):
        raise error
    return drawn
