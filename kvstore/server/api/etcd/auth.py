"""Maps credentials to a keyspace, and implements Authenticate and AuthStatus.

An etcd user is a credential, and its password is the credential's token. Authenticate returns that same token, so there
are no login sessions: it works on every node until it expires or is revoked.

Invariant: a caller without a grant on a keyspace gets the same error whether or not the keyspace exists.
"""

import contextlib

from kvstore.base.errors import Forbidden, KVError, NotFound, Unauthenticated
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.directory import Directory, Keyspace
from kvstore.server.api.etcd.rpc import Call, Message, Method, RpcError
from kvstore.server.meta.policy import hash_token
from kvstore.server.service.authenticator import Authenticator, Caller
from kvstore.server.service.denials import NO_GRANT

_AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"


class Auth:
    def __init__(self, authenticator: Authenticator, directory: Directory, keyspace: str, *, fixed: bool) -> None:
        self._authenticator = authenticator
        self._directory = directory
        self._keyspace = keyspace
        self._fixed = fixed

    def methods(self) -> list[Method]:
        return [
            Method(_AUTHENTICATE, ("auth/authenticate",), pb.AuthenticateRequest, self._authenticate, public=True),
            Method("/etcdserverpb.Auth/AuthStatus", ("auth/status",), pb.AuthStatusRequest, self._status, public=True),
        ]

    def admit(self, caller: Caller, action: str) -> Keyspace:
        """The caller's keyspace. Raises RpcError or KVError, and audits a denial."""
        try:
            return self._select(caller)
        except KVError as error:
            self._record(caller, action, error)
            if isinstance(error, Unauthenticated) and caller.proof is None:
                raise errors.USER_EMPTY() from None
            raise

    def admit_public(self, caller: Caller, action: str) -> Keyspace:
        """The caller's keyspace, or else the listener's. Clients send a revoked token even when they log in again."""
        with contextlib.suppress(KVError, RpcError):
            return self.admit(caller, action) if isinstance(caller.proof, bytes) else self._select(caller)
        return self._directory.get(self._keyspace)

    def admit_scrape(self, caller: Caller, name: str) -> Keyspace:
        """The keyspace whose metrics are asked for; by default the listener's. Raises RpcError or KVError.

        As on the main port this needs a role, because some of the series describe the whole node.
        """
        try:
            if self._authenticator.principal(caller).role not in ("monitor", "admin"):
                raise Forbidden("this requires the monitor or admin role")
        except KVError as error:
            self._record(caller, "GET /metrics", error)
            raise
        self._authenticator.count_anonymous(caller)
        name = name or self._keyspace
        if self._fixed and name != self._keyspace:
            raise NotFound(f"this listener serves only the keyspace {self._keyspace}")
        if name != self._keyspace and not self._directory.has(name):
            raise NotFound("there is no etcd keyspace with this name")
        return self._directory.get(name)  # the listener's may be unknown here, which shows as a missing leader

    def _select(self, caller: Caller) -> Keyspace:
        principal = self._authenticator.principal(caller)
        name = self._keyspace if self._fixed or not principal.grants else self._directory.granted_to(principal)
        if not principal.has_grant(name, "read"):
            raise Forbidden(NO_GRANT)
        return self._directory.require(name)

    def _record(self, caller: Caller, action: str, error: KVError) -> None:
        """Raises Overloaded after too many failed attempts."""
        self._authenticator.denied(caller, action, error)
        if isinstance(error, Unauthenticated):
            self._authenticator.limit_failures(caller)

    async def _authenticate(self, call: Call, request: Message) -> Message:
        if not self._authenticator.enabled:
            raise errors.AUTH_NOT_ENABLED()
        token = request.password.strip()
        caller = self._authenticator.caller(call.caller.address, hash_token(token))
        try:
            if self._authenticator.principal(caller).name != request.name:
                raise Unauthenticated("the token belongs to another name")
        except Unauthenticated as error:
            self._record(caller, _AUTHENTICATE, error)
            raise errors.AUTH_FAILED() from None
        return pb.AuthenticateResponse(header=self.admit_public(caller, _AUTHENTICATE).header(0), token=token)

    async def _status(self, call: Call, _: Message) -> Message:
        return pb.AuthStatusResponse(header=call.header(0), enabled=self._authenticator.enabled)
