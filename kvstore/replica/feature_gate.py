"""Refuses operations that the cluster version or the keyspace does not allow.

Invariant: nothing is proposed that a member could not decode. An activated shard proves that all members run 0.3.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.base.errors import Code
from kvstore.base.limits import KEY_BYTES_MAX, LONG_KEY_BYTES_MAX
from kvstore.base.versions import Feature
from kvstore.operations import Get, Mutation, Put, ReadOperation, traits
from kvstore.replica.environment import Environment
from kvstore.replica.requests import refusal
from kvstore.state.shard import ShardState
from kvstore.wire.stream import Refused


def check_features(
    frame_id: int, operations: Sequence[Mutation | ReadOperation], state: ShardState, environment: Environment
) -> Refused | None:
    unusual = [
        one for one in operations if not ((type(one) is Put or type(one) is Get) and len(one.key) <= KEY_BYTES_MAX)
    ]
    if not unusual:
        return None
    longest = max(map(traits.longest_key, unusual))
    if longest > KEY_BYTES_MAX:
        known = (state.settings, environment.settings_of(state.descriptor.keyspace))
        if not any(settings is not None and settings.long_keys for settings in known):
            message = (
                f"a key or range bound has {longest} bytes; at most {KEY_BYTES_MAX} are allowed, "
                f"or {LONG_KEY_BYTES_MAX} in a keyspace created with long keys"
            )
            return refusal(frame_id, Code.TOO_LARGE, message)
    version = environment.cluster_version
    if version.allows(Feature.HISTORY) or state.settings is not None:
        return None
    proposed = [one for one in unusual if isinstance(one, Mutation)]  # a read reaches no other member
    feature = Feature.HISTORY if longest > KEY_BYTES_MAX else traits.missing_feature(proposed, version)
    return None if feature is None else refusal(frame_id, Code.UNAVAILABLE, version.refusal(feature))
