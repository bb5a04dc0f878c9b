"""What a damaged page does to an LMDB file, applied to a simulated one: adjacent records change without an error.

Invariant: any record can be hit, including votes, images and the inventory. Each keeps a valid checksum.
"""

import random
from collections.abc import Mapping

from jepsen.memory.environment import MemoryEnvironment

PAGE_KEYS_MAX = 6
VANISH, GO_BACK = "vanish", "go back"


def damage_page(env: MemoryEnvironment, earlier: Mapping[bytes, bytes], rng: random.Random) -> tuple[str, list[bytes]]:
    """Make a few adjacent records vanish, or go back to `earlier`, so that deleted ones reappear and new ones vanish.

    The change is made in place, so open transactions of the current version see it. Return the effect and the keys.
    """
    version = env.current
    keys = sorted({*version.keys, *earlier})
    changed = [key for key in keys if version.data.get(key) != earlier.get(key)]
    deleted = [key for key in changed if key not in version.data]
    effect = GO_BACK if changed and rng.random() < 0.6 else VANISH
    if effect == VANISH:
        keys, earlier, targets = version.keys, {}, version.keys
    else:
        targets = deleted if deleted and rng.random() < 0.4 else changed
    if not targets:
        return effect, []
    size = rng.randint(1, PAGE_KEYS_MAX)
    start = max(0, keys.index(_pick(targets, rng)) - rng.randrange(size))
    hit = [key for key in keys[start : start + size] if version.data.get(key) != earlier.get(key)]
    for key in hit:
        if key in earlier:
            version.data[key] = earlier[key]
        else:
            del version.data[key]
    version.keys[:] = sorted(version.data)
    return effect, hit


def _pick(keys: list[bytes], rng: random.Random) -> bytes:
    """Half of the time, every kind of record is equally likely, however few it has. Keys begin with their kind in the
    state, and have it in the ninth byte in the log."""
    if rng.random() < 0.5:
        return rng.choice(keys)
    kinds: dict[bytes, list[bytes]] = {}
    for key in keys:
        kinds.setdefault(key[8:9] if key[0] == 0 else key[:2], []).append(key)
    return rng.choice(rng.choice(list(kinds.values())))
