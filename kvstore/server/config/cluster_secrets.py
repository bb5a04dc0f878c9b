"""Decides which cluster secrets a node uses. Every component signs with the first of a list and accepts all of it.

Turning a secret on is a rotation away from NO_SECRET, which stands for unsigned traffic.

Invariant: a node that has a secret accepts unsigned traffic only before Phase.REQUIRE.
"""

from collections.abc import Sequence

from kvstore.server.config.node import Phase

NO_SECRET = b""
"""Anyone can sign with it, so such a signature counts as none."""


def effective_secrets(configured: Sequence[bytes], phase: Phase) -> tuple[bytes, ...]:
    assert NO_SECRET not in configured
    secrets = tuple(configured)
    if secrets and phase == Phase.ACCEPT:
        return (NO_SECRET, *secrets)
    if secrets and phase == Phase.SEND:
        return (*secrets, NO_SECRET)
    return secrets


def signing_secret(secrets: Sequence[bytes]) -> bytes:
    return secrets[0] if secrets else NO_SECRET


def accepts_unsigned(secrets: Sequence[bytes]) -> bool:
    return not secrets or NO_SECRET in secrets
