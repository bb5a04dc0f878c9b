"""Sessions belong to a principal, and a retry is recognised across adjacent phases of turning on authentication."""

from types import SimpleNamespace

import msgspec
import pytest

from kvstore import __version__
from kvstore.base.versions import ClusterVersion
from kvstore.operations import Put, encode
from kvstore.server.replica.frames import command_of
from kvstore.wire.stream import Mutate
from tests.server.state.machine import SESSION, STAMP, Machine


def command(phase, principal, *seqs, low=0):
    config = SimpleNamespace(root_tokens=phase != "off", auth_mode=phase)
    operations = msgspec.Raw(encode([Put(seq, b"key", b"value") for seq in seqs]))
    frame = Mutate(0, 2, 1, 1_000, SESSION, low, STAMP, operations, principal=principal)
    return command_of(frame, SimpleNamespace(config=config, cluster_version=ClusterVersion(__version__)))


def test_a_principal_cannot_read_or_expire_the_session_of_another():
    machine = Machine()
    assert machine.entry(command("require", "a", 1), command("require", "b", 1)) == [[1], [2]]
    machine.entry(command("require", "b", 9, low=9))
    machine.reload()
    assert machine.entry(command("require", "a", 1)) == [[1]]
    assert machine.state.known_answers(command("require", "c", 1), [1]) is None


@pytest.mark.parametrize(
    ("first", "retry"),
    [("off", "accept"), ("accept", "off"), ("accept", "require"), ("require", "accept"), ("off", "require")],
)
def test_a_retry_is_applied_once_across_phases(first, retry):
    machine = Machine()
    assert machine.entry(command(first, "a", 2)) == [[1]]
    machine.reload()
    for _ in range(2):
        assert machine.entry(command(retry, "a", 1, 2, 3)) == [[2, 1, 3]]
    assert machine.state.known_answers(command(retry, "a", 1), [1, 2, 3]) == [2, 1, 3]
