"""The state that an open client has for each of its keyspaces, so that `in_keyspace` finds it again.

Invariant: a name has one state until its keyspace is deleted or its grant removed. Then the name gets a new state,
           while the clients that hold the old one stay with the old keyspace.
Invariant: a state lives while a client holds it, or while its dispatcher is attached to the connections. So there are
           no more unused states than keyspaces, however many names are tried.
Invariant: work for a tenant never reaches a later keyspace of that name, through any client.
Invariant: nothing here keeps a `Client` alive, so one that is dropped without `close` is finalized at once.
"""

import re
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary

from kvstore.base.errors import Invalid, NotFound
from kvstore.base.ids import NAME_PATTERN
from kvstore.client.dispatch.runtime import Runtime
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.features.renewer import Renewer

_NAME = re.compile(NAME_PATTERN)
WORKING_FOR: ContextVar[Runtime | None] = ContextVar("the tenant of a step or handler", default=None)


def check_name(name: str) -> None:
    if not isinstance(name, str):
        raise TypeError(f"a keyspace name must be a str, not {type(name).__name__}")
    if not _NAME.fullmatch(name):
        raise Invalid(
            f"a keyspace name must be a letter or digit, then up to 62 letters, digits or . _ -, not {name[:80]!r}"
        )


class KeyspaceState:
    def __init__(self, runtime: Runtime, *, timeout: float, read_mode_ms: int) -> None:
        self.runtime = runtime
        self.submitter = Submitter(runtime, timeout=timeout, read_mode_ms=read_mode_ms)
        self.renewer = Renewer(self.submitter)
        self.client: Callable[[], Any] = lambda: None  # a weak reference to the one that `in_keyspace` has returned
        self.blocking: Any = None  # what a SyncClient adds
        runtime.dispatcher.state = self


class Keyspaces:
    """Safe on any thread."""

    def __init__(self, runtime: Runtime, *, timeout: float, read_mode_ms: int) -> None:
        self._timeout = timeout
        self._read_mode_ms = read_mode_ms
        self.first = KeyspaceState(runtime, timeout=timeout, read_mode_ms=read_mode_ms)
        self._states: WeakValueDictionary[str, KeyspaceState] = WeakValueDictionary()
        self._lock = threading.RLock()  # a signal handler may call in too

    def state(self, name: str) -> KeyspaceState:
        """Raises RuntimeError if the client cannot be used, Invalid for a malformed name, and NotFound."""
        runtime = self.first.runtime
        runtime.require_open()
        if (tenant := WORKING_FOR.get()) and tenant.keyspace == name and tenant.dispatcher.has_lost_keyspace:
            raise NotFound(f"keyspace {name!r}, which this work belongs to, was deleted or is no longer granted")
        if (state := self._current(name)) is not None:
            return state
        check_name(name)
        with self._lock:
            if not self._states:
                self._states[runtime.keyspace] = self.first
                runtime.post(runtime.connections.follow_names)
            if (state := self._current(name)) is None:
                state = KeyspaceState(runtime.sibling(name), timeout=self._timeout, read_mode_ms=self._read_mode_ms)
                self._states[name] = state
            return state

    def _current(self, name: str) -> KeyspaceState | None:
        state = self._states.get(name)
        return None if state is None or state.runtime.dispatcher.has_lost_keyspace else state
