"""kvctl keyspaces set."""

import contextlib
import random

import pytest

from kvstore.cli.admin.keyspaces import state_of
from kvstore.cli.sizes import parse_size
from tests.cli.conftest import Kvctl, endpoints_of, three_nodes


def test_sizes():
    assert list(map(parse_size, ["0", "0.1", "1GiB", "1.5 kb", "2Mi"])) == [0, 1, 1 << 30, 1_500, 2 << 20]
    rng = random.Random(1)
    for _ in range(5_000):
        with contextlib.suppress(ValueError):
            assert parse_size("".join(rng.choices("019.-e KMiB\u212a\n", k=rng.randrange(6)))) >= 0


def test_an_unfinished_restore_hides_no_state_that_refuses_writes():
    row = {"suspended": False, "restoring": True, "alarms": [], "quota_bytes": 10, "used_bytes": 0}
    changes = {}, {"suspended": True}, {"alarms": ["NOSPACE"]}, {"used_bytes": 10}
    assert [state_of(row | one) for one in changes] == ["restoring", "suspended", "alarm NOSPACE", "over quota"]


@pytest.mark.slow
def test_limits_are_set_and_listed():
    with three_nodes() as cluster:
        ctl, command = Kvctl(endpoints_of(cluster)), ("keyspaces", "set", "default")
        ctl("keyspaces", "create", "other")
        ctl(*command, "--quota", "1GiB", "--suspend")
        output = ctl(*command, "--rate-limit", "5000").stdout
        assert output == "keyspace default: quota 1.0 GiB, 5,000 operations per second, suspended\n"
        cells = ctl("keyspaces").stdout.splitlines()[2].split()
        assert (cells[-9:-5], cells[-3:]) == (["1.0", "GiB", "0", "5,000"], ["0", "-", "suspended"])
        assert "--resume" in ctl.error("put", "k", "v", exit_code=1)
        ctl(*command, "--resume")
        ctl("put", "k", "v")
        assert "not a size" in ctl(*command, "--quota", "-1", exit_code=2).stderr
        assert "--quota" in ctl(*command, exit_code=2).stderr
        assert "INVALID" in ctl.error(*command, "--quota", "99999TiB", exit_code=1)
        assert "no keyspace" in ctl.error("keyspaces", "set", "missing", "--suspend", exit_code=3)
