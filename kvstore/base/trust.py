"""Names the secrets and CAs that a node uses, so that a rotation can be checked against every peer beforehand.

Invariant: a secret's name has only 16 bits of its hash. That tells two secrets apart, and leaves a random one out of
           reach. It does help to guess a weak one.
"""

import hashlib
from collections.abc import Sequence

import msgspec


class Trust(msgspec.Struct, frozen=True):
    """`trust` in GET /v1/status."""

    secrets: tuple[str, ...] = ()  # all are accepted, and the first signs
    issuers: tuple[str, ...] = ()  # the CAs above the node's certificate
    cas: tuple[str, ...] = ()  # those that it trusts

    def refusal_of(self, peer: Trust) -> str:
        """What this node would not accept from the peer, or ""."""
        if peer.secrets and peer.secrets[0] not in self.secrets:
            return "cluster secret"
        return "certificate" if peer.cas and set(peer.issuers).isdisjoint(self.cas) else ""

    def extends(self, earlier: Trust) -> bool:
        """Whether it works with every peer that `earlier` works with."""
        is_same_node = self.secrets[:1] == earlier.secrets[:1] and set(self.issuers) >= set(earlier.issuers)
        return is_same_node and set(self.secrets) >= set(earlier.secrets) and set(self.cas) >= set(earlier.cas)

    def with_secrets(self, secrets: Sequence[bytes]) -> Trust:
        names = (hashlib.sha256(b"kvstore secret name:" + secret).hexdigest()[:4] for secret in secrets)
        return Trust(tuple(names), self.issuers, self.cas)
