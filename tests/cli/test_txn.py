"""kvctl txn, kvctl lease and --fence."""

import json

from kvstore.base.errors import LeaseNotFound, Timeout
from kvstore.client import Client

CLAIM = b"""{"compare": [{"key": "a", "absent": true}], "then": [{"op": "put", "key": "a", "value": "\\u001b"}],
"else": [{"op": "get", "key": "a"}]}"""


def test_a_failed_compare_prints_the_else_branch_and_exits_with_4(ctl):
    assert ctl("txn", stdin=CLAIM).stdout.startswith("put a: ok, revision ")
    assert ctl("txn", stdin=CLAIM, exit_code=4).stdout == "get a = \\x1b\n"
    assert json.loads(ctl("txn", "-o", "json", stdin=CLAIM, exit_code=4).stdout)["failed"] == 0
    assert "empty" in ctl.error("txn", exit_code=1)


def test_a_transaction_without_results_prints_none(ctl):
    assert ctl("txn", stdin=b'{"then": [{"op": "put", "key": "quiet", "value": "v"}], "results": false}').stdout == ""
    assert ctl("get", "quiet").stdout.strip() == "v"


def test_revoking_a_lease_deletes_its_key_and_ends_the_fence(ctl):
    lease = ctl("lease", "grant", "1h").stdout.strip()
    fence = f"{ctl.json('put', 'my lock', 'me', '--lease', lease)['revision']}:my%20lock"
    assert ctl.json("lease", "show", lease)["keys"] == [{"key": "my lock"}]
    assert lease in ctl("lease", "list").stdout
    assert ctl.json("lease", "renew", lease)["ttl"] == 3_600
    writes = [[*line.split(), "--fence", fence] for line in ("txn", "put a 1", "cas a 2 --expect 1", "delete a")]
    for write in writes:
        ctl(*write, stdin=CLAIM)
    ctl("lease", "revoke", lease)
    for write in writes:
        assert json.loads(ctl(*write, "-o", "json", stdin=CLAIM, exit_code=4).stderr)["reason"] == "fence_lost"
    ctl("put", "a", "1", "--fence", "", exit_code=2)
    ctl("put", "a", "1", "--lease", lease, exit_code=3)
    assert ctl.json("count") == {"count": 0}


def test_keep_alive_outlasts_an_outage_and_stops_when_the_lease_ends(ctl, monkeypatch):
    outcomes = [None, Timeout, None, LeaseNotFound]

    async def renew(self, lease):
        if error := outcomes.pop(0):
            raise error
        return 0.003

    monkeypatch.setattr(Client, "renew_lease", renew)
    assert "still trying" in ctl("lease", "keep-alive", "1", exit_code=3).stderr
    assert not outcomes


def test_a_transaction_starts_and_signals_a_run_and_adds_a_message(ctl):
    then = [
        {"op": "put", "key": "trip", "value": "ended"},
        {"op": "start", "name": "ride", "id": "r"},
        {"op": "signal", "id": "r", "name": "ended", "signal_id": "s"},
        {"op": "enqueue", "queue": "q", "value": "m"},
    ]
    document = json.dumps({"compare": [{"key": "trip", "absent": True}], "then": then}).encode()
    ctl("txn", "--fence", "1:my%20lock", stdin=document, exit_code=4)
    fence = f"{ctl.json('put', 'my lock+', 'me')['revision']}:my%20lock%2B"
    lines = ctl("txn", "--fence", fence, "--timeout", "100", stdin=document).stdout.splitlines()
    assert lines[2] == 'then[2]: {"id": "r", "signal_id": "s", "created": true}'
    assert json.loads(ctl("txn", "-o", "json", stdin=document, exit_code=4).stdout)["failed"] == 0
    assert (ctl.json("workflows", "show", "r")["status"], ctl.json("queue", "stats", "q")["ready"]) == ("pending", 1)
