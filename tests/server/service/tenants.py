"""One node's tenant limits, on a clock that the test moves."""

from kvstore.operations import Delete, Put
from kvstore.server.meta.policy import Policy
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.quotas.tenant_usage import Meters
from kvstore.server.service.tenants import Tenants

PUT, DELETE = Put(0, b"k", b"v"), Delete(0, b"k")


class Edge:
    def __init__(self, tenant):
        policy, meters = PolicyCache(), Meters()
        policy.learn(Policy(1, tenants={1: tenant}))
        self.now_ms, self.meter = 0, meters[1]
        self.tenants = Tenants(policy, meters, lambda: self.now_ms)

    def write(self, *operations):
        self.tenants.admit(1, operations, write=True)
