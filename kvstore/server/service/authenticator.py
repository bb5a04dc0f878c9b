"""Maps credentials to principals, using the root tokens and this node's copy of the policy.

Invariant: a `Caller` holds proof of identity, never permissions. They are looked up for every batch, so revocation and
           expiry apply to open connections.
Invariant: tokens are looked up by hash, so timing reveals nothing about them.
Invariant: without a policy only root tokens work; other credentials get a retryable error. So does an unknown or
           expired credential while the policy may be outdated: it may have been created or extended since.
"""

from collections.abc import Callable, Sequence

import msgspec

from kvstore.base.clock import Clock
from kvstore.base.errors import Forbidden, KVError, Overloaded, Unauthenticated, Unavailable
from kvstore.base.rate_limit import Throttle
from kvstore.base.text import without_keys
from kvstore.server.admin.peers.peer_api import check_signature, sign
from kvstore.server.config.node import NodeConfig, Phase
from kvstore.server.meta.policy import hash_token
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.metrics import Metrics
from kvstore.server.router.forward import UNSIGNED
from kvstore.server.service.audit import AuditLog
from kvstore.server.service.principal import ROOT, UNRESTRICTED, Principal

FAILURES_PER_SECOND = 5  # from one address
FAILURES_BURST = 50


class Caller(msgspec.Struct, frozen=True, gc=False):
    address: str = ""
    name: str = ""  # the principal; empty if anonymous
    proof: bytes | str | None = None  # a token's hash, or a verified certificate's common name
    expires_ms: int = 0  # of the certificate
    peer: bool = False  # another node, acting for `name`
    port: int = 0  # tells connections apart; set only where a snapshot can be taken
    restores: bool = False  # it says that it is a restore or import; the gate checks that it may be one


ANONYMOUS = Caller()


class _Unconfirmed(Unavailable):
    """A failed authentication that a newer policy could reverse. It is audited and throttled like any other."""


class Authenticator:
    def __init__(self, config: NodeConfig, policy: PolicyCache, clock: Clock, metrics: Metrics) -> None:
        """Raises StartRefused."""
        self.enabled = bool(config.root_tokens)
        self.required = self.enabled and config.auth_mode == Phase.REQUIRE
        self.policy = policy
        self.audit = AuditLog(config.audit_log, config.name, clock, metrics)
        self._clock = clock
        self._metrics = metrics
        self._secrets = config.cluster_secrets
        self._failures = Throttle(per_second=FAILURES_PER_SECOND, burst=FAILURES_BURST)
        self._by_proof: dict[bytes | str, tuple[Principal, int]] = {}  # with the expiry time; 0 = never
        self._by_name: dict[str, Principal] = {}
        self.on_changed_grants: Callable[[], None] = lambda: None  # of a credential that may have connections
        self.set_root_tokens(config.root_tokens)
        policy.listeners.append(self._index)

    def set_root_tokens(self, tokens: Sequence[str]) -> None:
        self._root_hashes = list(map(hash_token, tokens))
        self._index()

    def _index(self) -> None:
        former = self._by_name
        self._by_proof, self._by_name = {}, {"": UNRESTRICTED, ROOT.name: ROOT}
        for one in self.policy.current.credentials.values() if self.policy.current else ():
            if one.name in self._by_name:  # reserved
                continue
            principal = self._by_name[one.name] = Principal(one.name, one.role, one.grants)
            if one.previous_hash and (until_ms := one.previous_expires_ms):
                self._by_proof[one.previous_hash] = principal, min(until_ms, one.expires_ms or until_ms)
            if one.token_hash:
                self._by_proof[one.token_hash] = principal, one.expires_ms
            if one.certificate:
                self._by_proof[one.name] = principal, one.expires_ms
        self._by_proof.update(dict.fromkeys(self._root_hashes, (ROOT, 0)))
        if any(former.get(name, one).grants != one.grants for name, one in self._by_name.items()):
            self.on_changed_grants()

    # -- clients

    def caller(self, address: str, proof: bytes | str, expires_ms: int = 0) -> Caller:
        """The caller that presented `proof`. Only `principal` says whether it is valid."""
        found = self._by_proof.get(proof)
        if found is None and isinstance(proof, str) and not self.required:
            return Caller(address)  # during a rollout, a certificate may have no credential yet
        return Caller(address, found[0].name if found else "", proof, expires_ms)

    def principal(self, caller: Caller) -> Principal:
        """What the caller may do now. Raises Unauthenticated, Unavailable or Overloaded."""
        if not self.enabled:
            return UNRESTRICTED
        if caller.peer:
            if caller.name not in self._by_name:  # either node may be behind
                raise Unavailable("the nodes have different versions of the access policy")
            return self._by_name[caller.name]
        if caller.proof is None:
            if self.required:
                raise Unauthenticated("credentials are required: send `Authorization: Bearer TOKEN`")
            return UNRESTRICTED
        principal, expires_ms = self._by_proof.get(caller.proof, (None, 0))
        if principal is None or principal.name != caller.name:
            if self.policy.current is None:
                raise Unavailable("this node has not received the access policy yet")
            raise self._failure(caller, "the token or certificate is unknown or has been revoked")
        if expires_ms or caller.expires_ms:
            now_ms = self._clock.wall_ms()
            if 0 < caller.expires_ms <= now_ms:
                raise Unauthenticated("the token or certificate has expired")
            if 0 < expires_ms <= now_ms:
                raise self._failure(caller, "the token or certificate has expired")
        return principal

    def _failure(self, caller: Caller, text: str) -> KVError:
        if not self.policy.behind and self._clock.boot_ms() < self.policy.confirmed_until_ms:
            return Unauthenticated(text)
        self.limit_failures(caller)
        return _Unconfirmed(f"{text}, but this node's access policy may be outdated; try another node")

    def count_anonymous(self, caller: Caller) -> None:
        if self.enabled and caller.proof is None and not caller.peer:
            self._metrics.auth_anonymous += 1

    # -- denials

    def denied(self, caller: Caller, action: str, error: KVError) -> None:
        """Count and audit the error if it is a denial."""
        reason = without_keys(error.message)
        fields = {"principal": caller.name, "address": caller.address, "action": action, "reason": reason}
        if isinstance(error, Forbidden):
            self._metrics.auth_denials += 1
            self.audit.record("forbidden", **fields)
        elif isinstance(error, Unauthenticated | _Unconfirmed):
            self._metrics.auth_failures += 1
            self.audit.record("unauthenticated", **fields)

    def limit_failures(self, caller: Caller) -> None:
        """Call after a failed attempt only, so that valid callers at the same address still work. Raises Overloaded."""
        if caller.proof is not None and not self._failures.allows(caller.address, self._clock.boot_ms()):
            raise Overloaded("too many failed authentication attempts from this address", retry_after_ms=1_000)

    # -- peers

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        self._secrets = tuple(secrets)

    def peer_signature(self, path: str, name: str = "") -> str:
        """Proof that a node of this cluster requests `path` for the principal `name`."""
        if not self._secrets:
            return UNSIGNED
        return sign(self._secrets[0], stamp_ms=self._clock.wall_ms(), path=path, body=name.encode())

    def peer(self, address: str, signature: str, path: str, name: str) -> Caller:
        """A peer acting for `name`, or an anonymous caller if the signature is wrong."""
        assert self._secrets or not self.enabled, "without a secret, any signature passes"
        body = name.encode(errors="replace")
        signature = "" if signature == UNSIGNED else signature  # passes until the secret is required
        try:
            check_signature(self._secrets, signature, now_ms=self._clock.wall_ms(), path=path, body=body)
        except Unauthenticated:
            return Caller(address)
        return Caller(address, name, peer=True)
