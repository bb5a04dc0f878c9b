"""Key groups: keys that always share a shard, and the split points that this allows.

A key's group is its prefix through the first `}` after the first `{`. For example, `{order-17}/items/3` and
`{order-17}/total` are in the group `{order-17}`. Other keys have no group. All keys here are user keys.

Invariant: a group is exactly the range [name, group_end(name)), because no suffix can change which braces come first.
Invariant: a split at `key` divides a group only if `key` is in the group and is not its name.
"""

from kvstore.base.limits import KEY_BYTES_MAX


def group_of(key: bytes) -> bytes | None:
    """The name of the key's group, or None if it has none."""
    opening = key.find(b"{")
    if opening < 0:
        return None
    closing = key.find(b"}", opening + 1)
    return None if closing < 0 else key[: closing + 1]


def group_end(group: bytes) -> bytes:
    """The smallest key after the group. It belongs to no group."""
    assert group.endswith(b"}")
    return group[:-1] + b"~"  # the byte after `}`


def is_legal_cut(key: bytes) -> bool:
    """Whether a shard may be split so that `key` is the first one of its right half."""
    if not 0 < len(key) <= KEY_BYTES_MAX:
        return False
    group = group_of(key)
    return group is None or group == key


def nearest_cuts(key: bytes) -> tuple[bytes, bytes]:
    """The valid split keys on either side of an invalid one: the bounds of its group."""
    group = group_of(key)
    assert group is not None
    return group, group_end(group)
