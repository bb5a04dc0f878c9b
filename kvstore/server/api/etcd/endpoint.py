"""One listener's RPCs, and the step that both transports take before a handler: authenticate and select the keyspace.

Invariant: the listener and the credentials alone select the keyspace. Nothing in a request message can name one.
Invariant: unless a method is public, its handler runs only for a caller with a grant on that keyspace.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from kvstore.base.errors import KVError
from kvstore.server.api.etcd import errors, unsupported
from kvstore.server.api.etcd.administration import Administration
from kvstore.server.api.etcd.alarms import Alarms
from kvstore.server.api.etcd.auth import Auth
from kvstore.server.api.etcd.directory import Directory
from kvstore.server.api.etcd.hashing import Hasher
from kvstore.server.api.etcd.leader_guard import LeaderGuard
from kvstore.server.api.etcd.maintenance import ClientUrls, Maintenance
from kvstore.server.api.etcd.metrics import Exporter
from kvstore.server.api.etcd.privileges import Privileges
from kvstore.server.api.etcd.rpc import Call, Method, RpcError
from kvstore.server.api.etcd.traffic import NodeTraffic
from kvstore.server.api.http.identity import identify
from kvstore.server.service.authenticator import Authenticator
from kvstore.server.service.availability import Availability
from kvstore.server.service.protocol import Admin, DataService

REQUEST_TIMEOUT_MS = 7_000  # etcd's, with its default election timeout


class Endpoint:
    def __init__(
        self,
        keyspace: str,
        data_methods: Iterable[Method],
        *,
        fixed: bool,
        service: DataService,
        availability: Availability,
        authenticator: Authenticator,
        admin: Admin,
        cluster_id: str,
        node_name: str,
        client_urls: ClientUrls,
        disk_full: Callable[[], bool],
        traffic: NodeTraffic | None = None,
    ) -> None:
        """Unless `fixed`, the listener's `keyspace` is only for callers without grants, such as root."""
        self._directory = directory = Directory(availability, authenticator.policy, cluster_id, node_name, traffic)
        self.keyspace = keyspace
        privileges = Privileges(authenticator)
        self.alarms = Alarms(directory, admin.tenants, privileges, disk_full)
        self.maintenance = Maintenance(directory, availability, self.alarms, client_urls)
        self._service = service
        self._authenticator = authenticator
        self._names = availability.keyspaces
        self._auth = Auth(authenticator, directory, keyspace, fixed=fixed)
        methods = (
            *data_methods,
            *self.maintenance.methods(),
            *self.alarms.methods(),
            *Hasher(privileges).methods(),
            *Administration(admin, privileges, directory, availability, node_name).methods(),
            *self._auth.methods(),
            *unsupported.methods(),
        )
        leaders = LeaderGuard()
        self.methods = {method.path: leaders.guard(method) for method in methods}

    def call(
        self, method: Method, token: str, transport: asyncio.BaseTransport | None, *, require_leader: bool = False
    ) -> Call:
        """`token` may be empty or start with "Bearer ". `transport` has the client certificate. Raises RpcError."""
        if token and token[:7].lower() != "bearer ":
            token = f"Bearer {token}"
        caller = identify(self._authenticator, {"Authorization": token}, transport)
        try:
            keyspace = (self._auth.admit_public if method.public else self._auth.admit)(caller, method.path)
        except (KVError, RpcError) as error:
            refusal = errors.rpc_error(error)
            counts = self._directory.get(self.keyspace).traffic.methods[method.path]  # the caller has no keyspace
            counts.started += 1
            counts.finish(refusal.status.name, None)
            raise refusal from None
        counts = keyspace.traffic.methods[method.path]
        counts.started += 1
        if require_leader and not method.public and not keyspace.has_leader():
            counts.finish(errors.NO_LEADER.status.name, None)
            raise errors.NO_LEADER()
        service = self._service.acting_for(caller)
        identified = caller.proof is not None or not self._authenticator.enabled
        return Call(
            service,
            caller,
            keyspace.name,
            keyspace.header,
            keyspace.has_leader,
            REQUEST_TIMEOUT_MS,
            require_leader,
            keyspace.traffic,
            counts,
            keyspace.origin,
            (self._authenticator.policy.current, keyspace.number) if identified else None,
            keyspace.limits,
            keyspace.shown,
        )

    def repeat(self, call: Call) -> bool:
        """Count another call of a `direct` method with the same connection and metadata, if it may share the context.

        Invariant: this grants nothing. The service checks the caller's proof for every batch of operations.
        """
        if call.admitted is None or (call.require_leader and not call.has_leader()):
            return False
        policy, number = call.admitted
        if policy is not self._authenticator.policy.current or number != self._names.numbers().get(call.keyspace):
            return False
        call.counts.started += 1
        return True

    async def scrape(
        self, exporter: Exporter, name: str, headers: Mapping[str, str], transport: asyncio.BaseTransport | None
    ) -> bytes:
        """The metrics of the keyspace `name`, or of the listener's if that is empty. Raises RpcError or KVError."""
        keyspace = self._auth.admit_scrape(identify(self._authenticator, headers, transport), name)
        return await exporter.render(keyspace, self.methods.values(), self._directory.member_id)
