"""What a replica decides about a frame before queuing it: whether it is allowed, its cost, and its log command.

Invariant: nothing is proposed that a member could not decode.
Invariant: weighing reads at most PROBED_KEYS_MAX keys, and no values, whatever the frame holds.
Invariant: long probes that find no end are rationed. A frame is weighed even if it is then refused, so the retries of
           a large request could otherwise take all of the event loop's time.
Invariant: the leader chooses the command, so apply never depends on a node's configuration or its view of the cluster
           version.
"""

from collections.abc import Sequence

from kvstore.base.errors import Code
from kvstore.base.limits import FRAME_COST_MAX, KEY_BYTES_MAX, LONG_KEY_BYTES_MAX
from kvstore.base.rate_limit import TokenBucket
from kvstore.base.shards import ShardDescriptor, clamped
from kvstore.operations import Get, Mutation, Put, ReadOperation, traits
from kvstore.server.config.node import Phase
from kvstore.server.replica.admission import WINDOW_FIRST
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.requests import refusal
from kvstore.server.state.command import PRINCIPAL_BYTES_MAX, FingerprintedWrite, OwnedWrite, Write
from kvstore.server.state.shard import ShardState
from kvstore.storage.protocol import StateStore
from kvstore.wire.stream import Mutate, Refused

PROBED_KEYS_MAX = FRAME_COST_MAX
PROBE_KEYS_MIN = 8  # charged for each range, since finding its start takes time too
SHORT_PROBE_KEYS = 128
LONG_PROBE_MS = 50  # more than ten times what one takes
LONG_PROBES_AT_ONCE = 8


def check_features(
    frame_id: int, operations: Sequence[Mutation | ReadOperation], state: ShardState, environment: Environment
) -> Refused | None:
    """Refuse operations that the cluster version or the keyspace does not allow."""
    unusual = [
        one for one in operations if not ((type(one) is Put or type(one) is Get) and len(one.key) <= KEY_BYTES_MAX)
    ]
    if not unusual:
        return None
    longest = max(map(traits.longest_key, unusual))
    if longest > KEY_BYTES_MAX:
        known = (state.settings, environment.keyspace_settings.of(state.descriptor.keyspace))
        if not any(settings is not None and settings.long_keys for settings in known):
            message = (
                f"a key or range bound has {longest} bytes; at most {KEY_BYTES_MAX} are allowed, "
                f"or {LONG_KEY_BYTES_MAX} in a keyspace created with long keys"
            )
            return refusal(frame_id, Code.TOO_LARGE, message)
    version = environment.cluster_version
    feature = traits.missing_feature(unusual, version)
    return None if feature is None else refusal(frame_id, Code.UNAVAILABLE, version.refusal(feature))


def long_probe_ration() -> TokenBucket:
    """A shard's, in milliseconds. While it is in debt, `weigh` probes only SHORT_PROBE_KEYS of a range."""
    return TokenBucket(rate=1, burst=LONG_PROBES_AT_ONCE, period=LONG_PROBE_MS)


def weigh(operations: Sequence[Mutation], store: StateStore, shard: ShardDescriptor, ration: TokenBucket) -> int:
    """The cost without the term for bytes. A range that cannot be counted is taken to be as large as it may be.

    The caller refills `ration`. Raises DamagedRecord.
    """
    left, longest = PROBED_KEYS_MAX, SHORT_PROBE_KEYS if ration.level < 0 else PROBED_KEYS_MAX

    def keys_in(start: bytes, end: bytes, limit: int) -> int:
        nonlocal left
        low, high = clamped(shard, start, end)
        if low >= high:
            return 0
        if left <= 0:
            return limit
        found, last = store.live_keys(low, high, limit=(probed := min(limit, left, longest)))
        left -= max(PROBE_KEYS_MIN, len(found) if last is None else probed)
        if last is None:
            return min(limit, len(found))
        if probed > SHORT_PROBE_KEYS:
            ration.level -= 1
        return limit

    return min(traits.cost(operations, 0, keys_in), WINDOW_FIRST)


def command_of(frame: Mutate, environment: Environment) -> Write:
    if not frame.principal and not frame.fingerprint:
        return Write(frame.version, frame.session, frame.low, frame.issued_at, frame.operations)
    config = environment.config
    session, rest = frame.session, (frame.low, frame.issued_at, frame.operations)
    if frame.principal and session and config.root_tokens:
        alias = session + frame.principal.encode()[:PRINCIPAL_BYTES_MAX]
        # Before that, a retry may reach a node that does not authenticate and can only find the shared id.
        if config.auth_mode == Phase.REQUIRE:
            session, alias = alias, session
        return OwnedWrite(frame.version, session, *rest, frame.fingerprint, alias)
    if frame.fingerprint:
        return FingerprintedWrite(frame.version, session, *rest, frame.fingerprint)
    return Write(frame.version, session, *rest)
