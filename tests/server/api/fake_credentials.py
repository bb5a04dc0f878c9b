"""The real CredentialAdmin on an in-memory meta group."""

from types import SimpleNamespace

from kvstore import __version__
from kvstore.base.versions import ClusterVersion
from kvstore.server.admin.credentials import CredentialAdmin
from kvstore.server.admin.peers.rpc import Dispatcher
from kvstore.server.meta.policy import Policy, policy_change


class FakeMeta:
    def __init__(self):
        self.policy = Policy()
        self.now_ms = 1_000_000
        self.dispatcher = None
        self.requests = []
        self.lost_responses = []  # errors to raise after a request was applied

    def wall_ms(self):
        return self.now_ms

    async def refresh(self, seconds):
        return self.policy

    async def change(self, edit):
        policy_change(self.policy, new := edit(self.policy))  # enforces the size limits
        self.policy = new
        return new

    async def at_leader(self, shard, call, *, seconds=None):
        self.requests.append(call.arguments)
        response = await self.dispatcher.run(call)
        if self.lost_responses:
            raise self.lost_responses.pop()
        return response


def credentials_in_memory(keyspaces, meta=None, root_tokens=("root-token",)):
    meta = meta or FakeMeta()
    config = SimpleNamespace(name="n1", root_tokens=root_tokens)
    environment = SimpleNamespace(
        config=config, cluster_time=SimpleNamespace(clock=meta), cluster_version=ClusterVersion(__version__)
    )
    admin = CredentialAdmin(environment, meta, meta, keyspaces)
    meta.dispatcher = Dispatcher(admin.handlers)
    return admin
