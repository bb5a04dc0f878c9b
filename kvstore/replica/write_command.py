"""Chooses the log command for a frame of mutations.

Invariant: the leader decides, so apply never depends on a node's configuration or its view of the cluster version.
"""

from __future__ import annotations

from kvstore.base.config import Phase
from kvstore.base.versions import Feature
from kvstore.replica.environment import Environment
from kvstore.state.command import PRINCIPAL_BYTES_MAX, FingerprintedWrite, OwnedWrite, Write
from kvstore.wire.stream import Mutate


def command_of(frame: Mutate, environment: Environment) -> Write:
    if not frame.principal and not frame.fingerprint:
        return Write(frame.version, frame.session, frame.low, frame.issued_at, frame.operations)
    config, version = environment.config, environment.cluster_version
    session, rest = frame.session, (frame.low, frame.issued_at, frame.operations)
    if frame.principal and session and config.root_tokens and version.allows(Feature.POLICY):
        alias = session + frame.principal.encode()[:PRINCIPAL_BYTES_MAX]
        # Before that, a retry may reach a node that does not authenticate and can only find the shared id.
        if config.auth_mode == Phase.REQUIRE:
            session, alias = alias, session
        return OwnedWrite(frame.version, session, *rest, frame.fingerprint, alias)
    if frame.fingerprint and version.allows(Feature.REQUEST_FINGERPRINT):
        return FingerprintedWrite(frame.version, session, *rest, frame.fingerprint)
    return Write(frame.version, session, *rest)
