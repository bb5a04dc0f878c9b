"""The simulation finds each planted bug, and the same seed passes without the bug.

Each test replays the excerpt of a seed that last exposed its bug (jepsen/bugs/hints.json). A code change can make that
seed stale. The test then fails at once, because a search can take minutes and would be repeated by every later run.
"""

import dataclasses
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import kvstore
from jepsen.bugs import BUGS, hints
from jepsen.bugs.patch import Constant, Edit, StalePatch, all_applied
from jepsen.bugs.search import confirm, search
from jepsen.commands import jepsen
from jepsen.damage.cluster import Program
from jepsen.processors import pool
from kvstore.base import limits
from kvstore.server.multiraft import flush
from kvstore.server.state.shard import ShardState

RENEW = "python -m jepsen bugs --stale --save --shrink-runs 0"
MORE_SEEDS = 60
FOUND_BY_THE_STORE_MIN = 15


def check_saved_seed(name: str) -> None:
    hint = hints.load()[name]
    verdict = confirm(name, hint.seed, hint.excerpt)
    assert verdict is not None, f"seed {hint.seed} no longer exposes {name}. Run `{RENEW}`"
    assert verdict.found is not None
    assert verdict.clean is not None
    assert not verdict.clean.why, f"without the bug seed {verdict.found.seed} fails too: {verdict.clean.why}"


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_bug_is_found(name: str) -> None:
    if why := BUGS[name].lacking():
        pytest.skip(why)
    check_saved_seed(name)


@pytest.mark.medium
def test_a_stale_seed_fails_and_names_its_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "previous-term-not-checked"
    monkeypatch.setitem(BUGS, name, dataclasses.replace(BUGS[name], patches=()))
    with pytest.raises(AssertionError, match=f"no longer exposes {name}. Run `{RENEW}`"):
        check_saved_seed(name)


@pytest.mark.parametrize("name", BUGS)
def test_a_bug_fits_the_code(name: str) -> None:
    """Detect within milliseconds that a code change has made a bug's patch inapplicable."""
    with all_applied(BUGS[name].patches + getattr(BUGS[name].world, "ground", ())):
        pass


def test_there_are_enough_that_the_whole_store_shows() -> None:
    assert sum(bug.world.layer == "store" for bug in BUGS.values()) >= FOUND_BY_THE_STORE_MIN


def test_every_bug_has_a_saved_seed() -> None:
    assert set(hints.load()) == set(BUGS)


def test_patches_leave_nothing_behind() -> None:
    before = ShardState.load, ShardState.__dict__["apply_split"], flush.LOG_KEEP_BYTES
    edits = (
        Edit("kvstore.server.state.shard:ShardState.load", "state.load_sessions(sessions)", "()"),
        Edit("kvstore.server.state.shard:ShardState.apply_split", "child.dirty = True", "pass"),
    )
    with edits[0].applied(), edits[1].applied(), Constant("kvstore.base.limits:LOG_KEEP_BYTES", 7).applied():
        assert ShardState.load != before[0]
        assert ShardState.__dict__["apply_split"] is not before[1]
        assert (flush.LOG_KEEP_BYTES, limits.LOG_KEEP_BYTES) == (7, 7)
    assert (ShardState.load, ShardState.__dict__["apply_split"], flush.LOG_KEEP_BYTES) == before


def test_a_patch_of_code_that_has_moved_on_fails_loudly() -> None:
    edit = Edit("kvstore.server.state.shard:ShardState.apply_split", "this is not there", "")
    with pytest.raises(StalePatch), edit.applied():
        pass


def test_a_patched_copy_that_processes_would_not_import_fails_loudly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Program, "variables", {"PYTHONPATH": str(Path(kvstore.__file__).parents[1])})
    with pytest.raises(StalePatch, match="instead of the patched copy"):
        BUGS["promotion-keeps-revisions"].attempt(1)


def test_the_command_reports_what_was_found_and_what_was_not(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "previous-term-not-checked"
    command = ["bugs", "--only", name, "--jobs", "1"]
    good = CliRunner().invoke(jepsen, command)
    assert good.exit_code == 0, good.output
    assert msgspec.json.decode(good.output.splitlines()[-1]).items() >= {"valid": True, "bugs": 1, "found": 1}.items()
    monkeypatch.setitem(BUGS, name, dataclasses.replace(BUGS[name], patches=()))
    bad = CliRunner().invoke(jepsen, [*command, "--seeds-max", "1"])
    assert bad.exit_code == 1, bad.output
    assert "NOT FOUND in 1" in bad.output
    assert msgspec.json.decode(bad.output.splitlines()[-1])["valid"] is False


@pytest.mark.slow
def test_only_stale_seeds_are_searched_for_again(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "previous-term-not-checked"
    found = search(name, range(1, MORE_SEEDS), jobs=1, pool=None).found
    for saved, searches in (({name: hints.Hint(found.seed, 0, 0.0, found.kind)}, False), ({}, True)):
        monkeypatch.setattr(hints, "load", saved.copy)
        done = CliRunner().invoke(jepsen, ["bugs", "--only", name, "--jobs", "1", "--stale"])
        assert done.exit_code == 0, done.output
        assert (name in done.output) is searches


@pytest.mark.slow
def test_a_parallel_search_finds_the_same_seed() -> None:
    name, seeds = "old-term-counted", range(1, MORE_SEEDS)
    with pool(1) as workers:
        verdict = search(name, seeds, jobs=2, pool=workers)
    assert verdict.good
    assert verdict.found == search(name, seeds, jobs=1, pool=None).found
