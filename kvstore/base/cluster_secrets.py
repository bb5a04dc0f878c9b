"""Decides which cluster secrets a node uses. Every component signs with the first of a list and accepts all of it.

Turning a secret on is a rotation away from NO_SECRET, which stands for unsigned traffic.

Invariant: a node that has a secret accepts unsigned traffic only before Phase.REQUIRE.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.base.config import Phase
from kvstore.base.versions import ClusterVersion, Feature

NO_SECRET = b""
"""Anyone can sign with it, so such a signature counts as none."""


class CommentSecret(bytes):
    """A comment in the secret file that version 0.2 signs with, and later versions do not."""


def effective_secrets(configured: Sequence[bytes], phase: Phase, version: ClusterVersion) -> tuple[bytes, ...]:
    assert NO_SECRET not in configured
    secrets = tuple(configured)
    if version.allows(Feature.SECRET_COMMENTS):
        secrets = (*secrets[:1], *(one for one in secrets[1:] if not isinstance(one, CommentSecret)))
    if secrets and phase == Phase.ACCEPT:
        return (NO_SECRET, *secrets)
    if secrets and phase == Phase.SEND:
        return (*secrets, NO_SECRET)
    return secrets


def signing_secret(secrets: Sequence[bytes]) -> bytes:
    return secrets[0] if secrets else NO_SECRET


def accepts_unsigned(secrets: Sequence[bytes]) -> bool:
    return not secrets or NO_SECRET in secrets
