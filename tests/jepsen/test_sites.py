"""Switches and failovers under faults keep their promises, and the checks notice when they do not."""

import random
from types import SimpleNamespace
from typing import get_args

import pytest

from jepsen.sites import ledger
from jepsen.sites.campaign import Campaign
from jepsen.sites.ledger import Ledger, Version, later, shortfall
from jepsen.sites.rounds import Action, Kind, Round, draw
from jepsen.sites.witnesses import Violated, Witness

WHOLE = {b"z/0": (b"0 2", 9), b"d/0/000000001": (b"x", 8), b"g/0/000000002": (b"x", 9)}
CUTS = {"old": {0: Version(0, 9)}, "held": {0: Version(1, 5)}, "new": {0: Version(1, 6)}}


@pytest.fixture
def witness():
    witness = Witness(SimpleNamespace(name="b"), SimpleNamespace(state=CUTS.get))
    witness.reset(CUTS["held"])
    return witness


@pytest.mark.parametrize(
    ("keyspace", "records", "cut", "kinds"),
    [
        ("default", WHOLE, WHOLE, []),
        ("default", {**WHOLE, b"a!": (b"", 10)}, {**WHOLE, b"h!": (b"", 1)}, []),
        ("default", {**WHOLE, b"z/0": (b"0 2", 7)}, WHOLE, ["not a cut"]),
        ("default", {**WHOLE, b"z/0": (b"0 3", 9)}, WHOLE, ["not a cut", "torn"]),
        ("default", {**WHOLE, b"z/0": (b"0 1", 9)}, None, ["torn"]),
        ("default", {}, WHOLE, ["not a cut"]),
        (ledger.LARGE, {}, None, ["torn"]),
    ],
)
def test_the_contents_of_a_promoted_keyspace(keyspace, records, cut, kinds):
    assert [kind for kind, _ in ledger.check_contents(keyspace, records, cut)] == kinds


@pytest.mark.parametrize(("revision", "kinds"), [(11, []), (10, ["token fell"])])
def test_every_shard_continues_above_the_revisions_seen(revision, kinds):
    book = Ledger()
    book.revisions["default"] = 10
    assert [kind for kind, _ in book.check_revisions("default", [99, revision])] == kinds


def test_a_later_term_outranks_a_higher_number():
    assert shortfall(CUTS["old"], CUTS["held"])
    assert not shortfall(CUTS["held"], CUTS["old"])
    assert not shortfall(CUTS["held"], CUTS["held"])
    assert later(CUTS["held"] | {1: Version()}, CUTS["old"]) == CUTS["held"] | {1: Version()}


@pytest.mark.parametrize(
    ("cuts", "kind"),
    [
        ([{"checksum": "own"}, {"target": "held"}, {"checksum": "held", "target": "new"}, {"checksum": "held"}], ""),
        ([{"checksum": "old"}], "went back"),
        ([{"target": "old"}], "went back"),
        ([{"checksum": "new"}, {"checksum": "held"}], "went back"),
        ([{"checksum": "unknown"}], "not a cut"),
    ],
)
def test_a_standby_never_takes_an_older_cut(witness, cuts, kind):
    found = ""
    try:
        for cut in cuts:
            witness.see({"role": "standby", "keyspaces": [{"cut": {"series": "s", **cut}}, {"cut": None}]})
    except Violated as violated:
        ((found, _),) = violated.findings
    assert found == kind


async def test_a_probe_counts_only_if_one_ban_covers_it(witness):
    async def served(meanwhile=lambda: None):
        meanwhile()
        return True

    assert await witness.probe("a read", served(lambda: witness.forbid("it was demoted")))
    assert await witness.probe("a read", served(lambda: (witness.allow(), witness.forbid("it was demoted"))))
    with pytest.raises(Violated, match="site b served a read, although it was demoted"):
        await witness.probe("a read", served())


def test_the_rounds_of_a_campaign_do_everything():
    rng = random.Random(1)
    rounds = [draw(rng) for _ in range(100)]
    assert {one.kind for one in rounds} == set(get_args(Kind))
    assert {action for one in rounds for action, _ in one.before} == set(get_args(Action)) - {"write"}
    assert {one.kind for one in rounds if one.between} == {"switch", "undo"}


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_every_kind_of_round_under_faults(tmp_path):
    rounds = [
        Round("failover", (("slow-follower", "standby"),)),
        Round("switch", (("await-cut", "active"), ("fill-disk", "active"))),
        Round("undo", (("stop-follower", "active"), ("promote-early", "standby"))),
        Round("rollback"),
        Round("live-failover", (("roll-back", "standby"),)),
    ]
    report = await Campaign(tmp_path, 1, print).run(rounds)
    assert report.violations == []
    assert report.rounds == dict.fromkeys(get_args(Kind), 1)
