"""TTLs in kvctl's arguments, exports and imports."""

import contextlib
import json
import random

import pytest

from kvstore.base.limits import TTL_MS_MAX
from kvstore.cli.durations import parse_seconds, parse_ttl
from kvstore.cli.records import BadLine, ttl_ms_of


def test_durations():
    assert list(map(parse_ttl, ["30", "30s", "5m", "1h30m", "250ms", "0.5d"])) == [30, 30, 300, 5_400, 0.25, 43_200]
    assert parse_seconds("0") == 0
    for text in ("", "0", "-1", "nan", "1m30", "5M", "3651d"):
        with pytest.raises(ValueError, match=r"duration|TTL"):
            parse_ttl(text)


def test_parsers_raise_only_their_own_errors():
    rng = random.Random(1)
    for _ in range(5_000):
        text = "".join(rng.choices([*"019.msd-e \n٣", "999999"], k=rng.randrange(7)))
        with contextlib.suppress(ValueError):
            assert 0 < parse_ttl(text) * 1_000 <= TTL_MS_MAX
        with contextlib.suppress(BadLine):
            assert ttl_ms_of({"ttl_ms": text}) == float(text.strip() or 0)


@pytest.mark.parametrize("value", [0, -1, 1.5, True, [], "5.000", "5,000", "5s", TTL_MS_MAX + 1])
def test_an_unclear_ttl_is_refused(value):
    with pytest.raises(BadLine, match="ttl_ms must be"):
        ttl_ms_of({"ttl_ms": value})


def test_read_set_and_remove(ctl):
    for command in ("put a 1", "cas b 1 --absent", "incr c"):
        ctl(*command.split(), "--ttl", "1h")
    assert all(3_000 < ctl.json("ttl", key)["ttl"] < 3_601 for key in "abc")
    assert ctl("ttl", "a", "2d").stdout == "expires in 2d 0h\n"
    assert ctl.json("ttl", "a")["ttl"] > 86_400
    ctl("ttl", "a", "--remove")
    assert ctl("ttl", "a").stdout == "no TTL\n"
    ctl("ttl", "a", "5", "--remove", exit_code=2)
    for arguments in ((), ("5",), ("--remove",)):
        assert ctl.error("ttl", "missing", *arguments, exit_code=3).endswith("there is no key missing")


def test_import_and_export_keep_ttls(ctl):
    content = b"key;value;TTL (ms)\na;1;3600000\nb;2;\nc;3;7200000.0\n"
    for _ in ("csv", "json"):
        ctl("import", "-", stdin=content)
        content = ctl("export", "-").stdout_bytes
        assert [round(json.loads(line).get("ttl_ms", 0) / 3_600_000) for line in content.splitlines()] == [1, 0, 2]
        ctl("delete-range", "--all", "--yes")
