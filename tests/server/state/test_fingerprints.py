"""A session keeps the fingerprint of its first request through flushes and restarts."""

from msgspec.structs import astuple

from kvstore.operations import Put
from kvstore.server.state.command import FingerprintedWrite
from kvstore.server.state.exactly_once import KEY_REUSED
from tests.server.state.machine import Machine, write


def put(value):
    return FingerprintedWrite(*astuple(write(Put(1, b"a", value))), fingerprint=value)


def test_only_the_first_request_of_a_session_is_applied():
    machine = Machine()
    assert machine.entry(put(b"1"), put(b"2"), put(b"1")) == [[1], [KEY_REUSED], [1]]
    for step in (machine.flush, machine.reload):
        step()
        assert machine.entry(put(b"1"), put(b"2")) == [[1], [KEY_REUSED]]
    assert machine.state.get(b"a").value == b"1"


def test_a_retry_is_recognised_when_only_one_attempt_has_a_fingerprint():
    attempts = [put(b"1"), write(Put(1, b"a", b"1"))]
    assert Machine().entry(*attempts) == Machine().entry(*reversed(attempts)) == [[1], [1]]
