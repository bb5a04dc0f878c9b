"""The desired state that must survive a change of placement driver: drain flags and settings.

Keys in the system keyspace: `draining/NAME` (the node id), `settings/NAME` (JSON) and
`settings/replication_factor/KEYSPACE`, where KEYSPACE is the keyspace number.

Invariant: an unreadable setting, such as one from a later version, is treated as unset and does not affect others.
"""

from dataclasses import dataclass, field
from typing import Any

import msgspec

from kvstore.base.errors import Invalid
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.server.meta.members import all_items
from kvstore.server.meta.settings import DEFAULTS, NAMES, Thresholds, changed
from kvstore.server.state.shard import ShardState

DRAINING_PREFIX = b"draining/"
SETTINGS_PREFIX = b"settings/"


@dataclass(frozen=True, slots=True)
class DesiredState:
    draining: dict[str, str] = field(default_factory=dict)  # member name -> node id
    thresholds: Thresholds = DEFAULTS
    factors: dict[int, int] = field(default_factory=dict)  # keyspace -> replication factor
    set_names: tuple[str, ...] = ()  # settings that were set explicitly
    automatic: tuple[str, ...] = ()  # size settings that grow with each keyspace


def draining_key(name: str) -> bytes:
    return DRAINING_PREFIX + name.encode()


def setting_key(name: str) -> bytes:
    return SETTINGS_PREFIX + name.encode()


def encode_setting(value: Any) -> bytes:
    return msgspec.json.encode(value)


def check_name(name: str) -> None:
    """Raises Invalid for a setting that does not exist."""
    keyspace = name.removeprefix(FACTOR_PREFIX)
    if keyspace == name and name not in NAMES:
        raise Invalid(f"there is no setting {name!r}; valid settings: {', '.join(NAMES)}, {FACTOR_PREFIX}KEYSPACE")
    if keyspace != name and not (keyspace.isascii() and keyspace.isdigit() and len(keyspace) < 10):
        raise Invalid(f"there is no keyspace {keyspace!r}")


def checked_setting(name: str, value: Any) -> Any:
    """Return the value in its stored form. Raises Invalid for an unknown name or an invalid value."""
    check_name(name)
    field_name = "replication_factor" if name.startswith(FACTOR_PREFIX) else name
    return getattr(changed(DEFAULTS, {field_name: value}), field_name)


def read_desired_state(state: ShardState) -> DesiredState:
    """Read the desired state from the local meta replica."""
    draining = {
        item.key[len(DRAINING_PREFIX) :].decode(): item.value.decode()
        for item in all_items(state, DRAINING_PREFIX, DRAINING_PREFIX[:-1] + b"0")
    }
    thresholds, factors, names = DEFAULTS, {}, []
    for item in all_items(state, SETTINGS_PREFIX, SETTINGS_PREFIX[:-1] + b"0"):
        name = item.key[len(SETTINGS_PREFIX) :].decode()
        try:
            value = msgspec.json.decode(item.value)
            if name.startswith(FACTOR_PREFIX):
                factors[int(name.removeprefix(FACTOR_PREFIX))] = checked_setting(name, value)
            else:
                thresholds = changed(thresholds, {name: value})
        except Invalid, ValueError, msgspec.DecodeError:
            continue
        names.append(name)
    return DesiredState(draining, thresholds, factors, tuple(names), _automatic(names))


def _automatic(set_names: list[str]) -> tuple[str, ...]:
    """A stored size is fixed, even if it equals the default. A fixed split size also fixes the merge size."""
    if "split_bytes" in set_names:
        return ()
    return ("split_bytes",) if "merge_bytes" in set_names else ("split_bytes", "merge_bytes")


class DesiredStateReader:
    """Caches the desired state until the meta group's state changes."""

    def __init__(self) -> None:
        self._state: ShardState | None = None
        self._revision = -1
        self._desired = DesiredState()

    def read(self, state: ShardState) -> DesiredState:
        if state is not self._state or state.revision != self._revision:
            self._desired = read_desired_state(state)
            self._state, self._revision = state, state.revision
        return self._desired
