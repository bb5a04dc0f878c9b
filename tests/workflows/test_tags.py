"""Tags, and listing runs by them."""

import asyncio

import pytest

from kvstore.client import Invalid
from kvstore.runs import queries
from kvstore.runs.keys import PAUSED_INDEXED, ROOT, RunKeys
from kvstore.runs.tags import checked_tags, parse_tags
from kvstore.workflows import Worker, workflow
from tests.workflows.simulated import simulated

AWKWARD = ["", "a", "a/b", "a%2Fb", "a=b", "{a}", "\0\n", "é", "e\u0301", "🙂" * 64]


async def ids(runs, **filters):
    return [run.id for run in await runs.list(**filters)]


@simulated
async def test_pages_combine_tags_with_other_filters(cluster, kv, runs):
    for number in range(40):
        tags = {"two": str(number % 2), "three": str(number % 3)}
        await runs.start("low" if number < 20 else "high", id=f"{number:02}", tags=tags)
    await runs.cancel("06")
    both = {"two": "0", "three": "0"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(queries, "ROUND_KEYS", 1)
        found, cursor = [], None
        while (page := await runs.list_page(tags=both, limit=2, cursor=cursor)).cursor:
            found, cursor = found + page.runs, page.cursor
    assert [(run.id, run.tags) for run in found + page.runs] == [(f"{n:02}", both) for n in range(36, -1, -6)]
    assert await ids(runs, tags=both, name="low") == ["18", "12", "06", "00"]
    assert await ids(runs, tags=both, status="cancelled") == ["06"]
    assert await ids(runs, tags={"two": "0", "four": "0"}) == []
    assert len(await ids(runs, tags={})) == 40


@simulated
async def test_a_rare_tag_is_found_without_reading_other_runs(cluster, kv, runs):
    await runs.start("w", id="wanted", tags={"common": "", "rare": ""})
    await asyncio.gather(*(runs.start("w", id=str(number), tags={"common": ""}) for number in range(100)))
    reads = []

    class Counting:
        time_corrections = kv.time_corrections
        scan_page = kv.scan_page

        async def get_record(self, key):
            reads.append(key)
            return await kv.get_record(key)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(queries, "ROUND_KEYS", 2)
        patch.setattr(queries, "LIST_ROUNDS_MAX", 1)
        page = await queries.list_runs(Counting(), tags={"common": "", "rare": ""})
    assert ([run.id for run in page.runs], page.cursor, reads) == (["wanted"], None, [RunKeys("wanted").record])


@simulated
async def test_any_text_is_a_tag_and_the_index_goes_with_the_run(cluster, kv, runs):
    @workflow(retention=10)
    async def brief():
        pass

    for number, text in enumerate(AWKWARD):
        await runs.start(brief, id=str(number), tags={"k/{é}": text})
    await kv.transact(lambda txn: runs.start_in(txn, brief, id="x" * 200, tags={"in": "txn"}))
    assert [await ids(runs, tags={"k/{é}": text}) for text in AWKWARD] == [[str(n)] for n in range(len(AWKWARD))]
    assert await ids(runs, tags={"in": "txn"}) == ["x" * 200]
    await runs.delete("0", force=True)
    await kv.put(RunKeys("1").tagged("stale", "", round((await runs.describe("1")).created_at * 1000)), "brief")
    assert await ids(runs, tags={"stale": ""}) == []
    async with Worker(kv, [brief]):
        await asyncio.sleep(15)
    assert await kv.count(prefix=ROOT) - await kv.count(prefix=PAUSED_INDEXED) == 1


@pytest.mark.parametrize(
    "tags",
    [
        ["a"],
        "",
        {"": "a"},
        {"a=b": "c"},
        {1: "a"},
        {"a": 1},
        {"a": "\ud800"},
        {"é" * 51: ""},
        {"a": "x" * 257},
        dict.fromkeys("abcdefghijk", ""),
    ],
)
def test_bad_tags_are_refused(tags):
    with pytest.raises(Invalid):
        checked_tags(tags)


def test_tags_as_text():
    assert parse_tags(["b=c=d", "a=", "a="]) == {"a": "", "b": "c=d"}
    for texts in (["a"], ["=a"], ["a=1", "a=2"]):
        with pytest.raises(Invalid):
            parse_tags(texts)
