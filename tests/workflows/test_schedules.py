"""Schedules that are stored in the keyspace, on a simulated cluster."""

import asyncio
import itertools
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from msgspec.structs import replace

from jepsen import simulate
from kvstore.base.time_corrections import UNCORRECTED
from kvstore.client import Invalid, QuotaExceeded
from kvstore.runs import keys, queries, schedules
from kvstore.runs.records import WorkerInfo, decode, encode
from kvstore.runs.schedules import Definition, ScheduleKeys, StoredSchedule
from kvstore.runs.ticks import tick_of
from kvstore.workflows import PayloadError, UnreadableRecord, Worker, Workflows, sleep, step, step_context, workflow
from kvstore.workflows.dispatching import cron as crons
from kvstore.workflows.dispatching import schedules as dispatching
from kvstore.workflows.errors import ScheduleNotFound
from kvstore.workflows.primitives import scheduled_time
from tests.workflows.payloads import Xor
from tests.workflows.quotas import fill, set_quota
from tests.workflows.simulated import job, metric, serve, simulated

TENS = "*/10 * * * * *"


@dataclass
class User:
    name: str


@step
async def tick_in_step() -> datetime | None:
    return scheduled_time()


@workflow
async def digest(user: User) -> tuple[str, datetime | None]:
    assert await tick_in_step() == scheduled_time()
    return user.name, scheduled_time()


async def align(kv, period=10):
    """Wait until two seconds after a tick, and return that tick."""
    await kv.get("time")
    await asyncio.sleep(period + 2 - kv.time() % period)
    return int(kv.time()) // period * period


async def ticks(runs, base=0, **filters):
    return sorted(tick_of(run.id).timestamp() - base for run in await runs.list(**filters))


async def schedule_keys(kv):
    return [one.key async for one in kv.scan(prefix=keys.ROOT) if b"/fire/" in one.key or b"schedule" in one.key]


@simulated
async def test_each_tick_starts_a_run_with_the_arguments_and_its_time(cluster, kv, runs):
    async with Worker(kv, [digest]) as one, Worker(kv, [digest]) as two:
        base = await align(kv)
        made = await runs.schedule("a/{b}", digest, User("Ada"), cron=TENS, priority=3, tags={"user": "ada"})
        assert (made.next_tick, made.last_run, made.paused) == (base + 10, None, False)
        await asyncio.sleep(30)
        assert await ticks(runs, base, tags={"user": "ada"}) == [10, 20, 30]
        shown = await runs.describe_schedule("a/{b}")
        assert (shown.args, shown.last_tick, shown.next_tick) == ([{"name": "Ada"}], base + 30, base + 40)
        assert await runs.result(shown.last_run) == ("Ada", datetime.fromtimestamp(base + 30, UTC))
        run = await runs.describe(shown.last_run)
        assert (run.priority, 0 <= run.created_at - shown.last_tick < 1) == (3, True)
        for name in ("cron_runs_total", "cron_delay_seconds_count"):
            assert metric(one, name) + metric(two, name) == 3
        assert await runs.result(await runs.start(digest, User("Bo"))) == ("Bo", None)


@simulated
async def test_a_workflows_own_cron_has_its_time_and_shares_no_run_with_a_namesake(cluster, kv, runs):
    @workflow(cron=TENS)
    async def report() -> datetime | None:
        return scheduled_time()

    base = await align(kv)
    await runs.schedule("report", report, cron=TENS)
    async with Worker(kv, [report]):
        await asyncio.sleep(10)
    results = [await runs.result(run.id) for run in await runs.list()]
    assert results == [datetime.fromtimestamp(base + 10, UTC)] * 2


@pytest.mark.parametrize(
    ("run_id", "time"),
    [
        ("a@b\n@2030-01-31T09:00:00Z", datetime(2030, 1, 31, 9, tzinfo=UTC)),
        ("a@2030-01-31T09:00:00Z-0123456789abcdef", None),  # a child
        ("a@2030-02-31T09:00:00Z", None),
        ("ada@example.org", None),
    ],
)
def test_the_time_is_the_end_of_the_id(run_id, time):
    with step_context(run_id=run_id):
        assert scheduled_time() == time


@simulated
async def test_repeating_the_call_writes_nothing_and_an_update_does_not_resume(cluster, kv, runs):
    async def stored():
        return [(item.key, item.mod_revision) async for item in kv.scan(prefix=keys.ROOT)]

    base = await align(kv)
    made = await asyncio.gather(*(runs.schedule("s", digest, User("Ada"), cron=TENS) for _ in range(5)))
    before = await stored()
    await asyncio.sleep(10)
    assert made == [await runs.schedule("s", digest, User("Ada"), cron=TENS)] * 5
    assert (len(before), await stored()) == (3, before)
    assert await runs.pause_schedule("s") == await runs.pause_schedule("s")
    updated = await runs.schedule("s", digest, User("Bo"), cron="*/5 * * * * *")
    assert (updated.paused, updated.next_tick, updated.created_at) == (True, None, made[0].created_at)
    async with Worker(kv, [digest]):
        await asyncio.sleep(20)
        assert await runs.resume_schedule("s") == await runs.resume_schedule("s")
        await asyncio.sleep(5)
        assert await ticks(runs, base) == [35]  # neither the tick that was due at the pause, nor those during it
        assert (await runs.result((await runs.describe_schedule("s")).last_run))[0] == "Bo"


@simulated
async def test_only_the_latest_tick_starts_once_a_worker_serves_the_workflow(cluster, kv, runs):
    base = await align(kv)
    await runs.schedule("s", digest, User("Ada"), cron=TENS)
    async with Worker(kv, [job]):
        await asyncio.sleep(40)
    assert (await runs.list(), (await runs.describe_schedule("s")).next_tick) == ([], base + 10)
    async with Worker(kv, [digest]):
        await asyncio.sleep(1)
        assert await ticks(runs, base) == [40]
        await runs.delete((await runs.list())[0].id)
        await runs.schedule("s", digest, User("Bo"), cron=TENS)
        await asyncio.sleep(10)
    assert await ticks(runs, base) == [50]  # a deleted run does not start again


@simulated
async def test_an_edit_keeps_only_a_missed_tick_that_the_new_times_share(cluster, kv, runs):
    base = await align(kv, 30)
    edits = {"same": "0,30 * * * * *", "shared": "0,1,30,31 * * * * *", "other": "1,31 * * * * *"}
    for name in edits:
        await runs.schedule(name, "retired", cron=edits["same"], tags={"of": name})
    await asyncio.sleep(35)
    for (name, cron), seconds in itertools.product(edits.items(), (0, 0.1)):
        await runs.schedule(name, job, seconds, cron=cron, tags={"of": name})
    async with Worker(kv, [job]):
        await asyncio.sleep(2)
    assert [await ticks(runs, base, tags={"of": name}) for name in edits] == [[30], [30], []]
    assert [key for key in await schedule_keys(kv) if b"retired" in key] == []


@simulated
async def test_overlap_skips_ticks_also_across_an_update(cluster, kv, runs):
    @workflow
    async def slow(label):
        await sleep(25)

    async with Worker(kv, [slow]) as one, Worker(kv, [slow]) as two:
        base = await align(kv)
        for label in range(7):
            await runs.schedule("s", slow, label, cron=TENS, overlap="skip")
            await asyncio.sleep(10)
    assert await ticks(runs, base) == [10, 40, 70]
    assert (await runs.describe_schedule("s")).skipped == 4
    assert metric(one, "cron_skipped_total") + metric(two, "cron_skipped_total") == 4


@simulated
async def test_scheduled_runs_wait_for_their_workflows_limit(cluster, kv, runs):
    @workflow(concurrency=1, limit_key=lambda key: key)
    async def limited(key):
        await sleep(100)

    await align(kv)
    for name, key in (("a", 1), ("b", 1), ("c", 2)):
        await runs.schedule(name, limited, key, cron=TENS)
    async with Worker(kv, [limited]):
        await asyncio.sleep(10)
        assert sorted(run.status for run in await runs.list()) == ["pending", "waiting", "waiting"]


@pytest.mark.parametrize("change", ["delete", "pause", "update", "recreate"])
def test_a_change_wins_against_a_tick_that_was_planned_before_it(change):
    @simulated
    async def program(cluster, kv, runs):
        commit, raced = dispatching.commit_tick, []

        async def overtaken(*arguments):
            if not raced:
                raced.append(True)
                if change == "pause":
                    await runs.pause_schedule("s")
                if change in ("delete", "recreate"):
                    assert await runs.delete_schedule("s")
                if change in ("update", "recreate"):
                    await runs.schedule("s", digest, User("new"), cron=TENS)
            return await commit(*arguments)

        base = await align(kv)
        await runs.schedule("s", digest, User("old"), cron=TENS)
        with mock.patch.object(dispatching, "commit_tick", overtaken):
            async with Worker(kv, [digest]):
                await asyncio.sleep(20)
        assert raced
        assert await ticks(runs, base) == {"update": [10, 20], "recreate": [20]}.get(change, [])
        assert {(await runs.result(run.id))[0] for run in await runs.list()} <= {"new"}
        if change == "delete":
            assert (await schedule_keys(kv), await runs.delete_schedule("s")) == ([], False)

    program()


@simulated
async def test_a_tick_whose_id_is_taken_leaves_that_run_alone(cluster, kv, runs):
    base = await align(kv)
    taken = f"schedule:s@{datetime.fromtimestamp(base + 10, UTC):%Y-%m-%dT%H:%M:%SZ}"
    await runs.start(digest, User("early"), id=taken)
    await runs.schedule("s", digest, User("Ada"), cron=TENS)
    async with Worker(kv, [digest]):
        await asyncio.sleep(20)
    assert ((await runs.result(taken))[0], await ticks(runs, base)) == ("early", [10, 20])


@step(transactional=True)
async def count(txn, key):
    txn.put(key, str(int(await txn.get(key) or 0) + 1))


@workflow(retention=0)  # so the run's id does not prevent a second start
async def counted(name):
    await count(f"ticks/{name}/{scheduled_time().timestamp():.0f}")


@pytest.mark.slow
@pytest.mark.parametrize("faults", [False, True])
def test_each_tick_starts_one_run_although_workers_crash(faults):
    names = [f"s{number}" for number in range(6)]

    async def main(cluster):
        async with cluster.client(timeout=120) as kv:
            runs = Workflows(kv)
            for name in names:
                await runs.schedule(name, counted, name, cron=TENS)
            workers = [cluster.spawn(serve, cluster, counted) for _ in range(3)]
            for turn in range(6):
                await asyncio.sleep(10 - kv.time() % 10 + kv.random.random() / 50)  # while a tick is being handled
                await cluster.kill(workers[turn % 3])
                workers[turn % 3] = cluster.spawn(serve, cluster, counted)
            end = kv.time()

            async def caught_up():
                return all((one.last_tick or 0) > end for one in await runs.schedules())

            await cluster.until(caught_up)
            for name in names:
                await runs.delete_schedule(name)

            async def finished():
                return not await runs.list()

            await cluster.until(finished)
            for name in names:
                counts = {int(item.key[-10:]): item.value async for item in kv.scan(prefix=f"ticks/{name}/")}
                assert set(counts.values()) == {b"1"}
                assert faults or {later - earlier for earlier, later in itertools.pairwise(counts)} == {10}

    simulate(main, seeds=2, faults=faults)


@simulated
async def test_a_run_gets_the_highest_version_that_accepts_the_arguments(cluster, kv, runs):
    @workflow(name="mail")
    async def first(to: str | int): ...

    @workflow(name="mail", version=2)
    async def second(to: int): ...

    await align(kv)
    for name, argument in (("kept", "ada"), ("moved", 7)):
        await runs.schedule(name, first, argument, cron=TENS)
    await runs.schedule("unfit", "mail", [], cron=TENS)
    async with Worker(kv, [first, second]):
        await asyncio.sleep(10)
    found = {run.id[9:-21]: (run.version, run.error is None) for run in await runs.list()}
    assert found == {"kept": (1, True), "moved": (2, True), "unfit": (2, False)}


@simulated
async def test_the_arguments_pass_through_the_codec(cluster, kv, runs):
    sealing = Workflows(kv, codec=Xor(7))
    await align(kv)
    await sealing.schedule("s", digest, User("secret"), cron=TENS)
    async with Worker(kv, [digest], codec=Xor(7)):
        await asyncio.sleep(10)
    shown = await sealing.describe_schedule("s")
    assert (shown.args, (await runs.describe_schedule("s")).args) == ([{"name": "secret"}], "<encoded>")
    assert (await sealing.result(shown.last_run))[0] == "secret"
    assert not [item.key async for item in kv.scan() if b"secret" in item.value]


@pytest.mark.slow
@simulated
async def test_a_full_quota_refuses_new_schedules_and_holds_ticks(cluster, kv, runs):
    for name in ("kept", "paused", "deleted"):
        await runs.schedule(name, job, cron=TENS, tags={"of": name})
    await fill(cluster, kv)
    async with cluster.client(timeout=2) as hasty, Worker(hasty, [job]):
        others = Workflows(hasty)
        with pytest.raises(QuotaExceeded):
            await others.schedule("new", job, cron=TENS)
        await others.schedule("kept", job, cron=TENS, tags={"of": "kept"})
        await others.pause_schedule("paused")
        assert await others.delete_schedule("deleted")
        await asyncio.sleep(30)
        assert await runs.list() == []
        await set_quota(cluster, 0)
        assert {run.tags["of"] for run in await runs.list()} == {"kept"}


@simulated
async def test_damage_to_one_schedule_stops_no_other_and_can_be_mended(cluster, kv, runs):
    base = await align(kv)
    for name in ("damaged", "no input", "sound"):
        await runs.schedule(name, job, cron=TENS, tags={"of": name})
    await kv.put(ScheduleKeys("damaged").record, b"?")
    await kv.delete(ScheduleKeys("no input").input)
    async with Worker(kv, [job]) as worker:
        await asyncio.sleep(10)
        assert ([run.tags["of"] for run in await runs.list()], metric(worker, "errors_total")) == (["sound"], 2)
        assert [one.name for one in await runs.schedules()] == ["no input", "sound"]
        with pytest.raises(UnreadableRecord):
            await runs.schedule("damaged", job, cron=TENS)
        assert await runs.delete_schedule("damaged")
        await runs.schedule("no input", job, cron=TENS, tags={"of": "no input"})
        await asyncio.sleep(1)
        assert await ticks(runs, base, tags={"of": "no input"}) == [10]
    async with Worker(kv, [job]):
        await asyncio.sleep(1)
    assert [key for key in await schedule_keys(kv) if b"damaged" in key] == []


@simulated
async def test_the_list_is_paged_across_shards(cluster, kv, runs):
    names = [f"{group}/{number:02}" for group in "ab" for number in range(10)]
    await asyncio.gather(*(runs.schedule(name, job, cron="0 9 * * *") for name in names))
    await cluster.split(ScheduleKeys("a/05").record)
    assert [one.name for one in await runs.schedules()] == names
    assert [one.name for one in await runs.schedules(prefix="a/", limit=7)] == names[:7]
    page, listed = None, []
    while page is None or page.cursor:
        page = await runs.schedules_page(prefix="a/", limit=3, cursor=page and page.cursor)
        listed += page.schedules
    assert [one.name for one in listed] == names[:10]
    foreign = (await runs.schedules_page(limit=1)).cursor
    for options in ({"limit": 0}, {"limit": 1_001}, {"cursor": "?"}, {"cursor": foreign, "prefix": "b"}, {"prefix": 1}):
        with pytest.raises(Invalid):
            await runs.schedules_page(**options)


@simulated
async def test_bad_input_is_refused_and_stores_nothing(cluster, kv, runs):
    for name in ("", "..", "n" * 101, "\ud800", None):
        for call in (runs.schedule(name, job, cron=TENS), runs.pause_schedule(name), runs.delete_schedule(name)):
            with pytest.raises(Invalid, match="schedule name"):
                await call
    for options in (
        *({"cron": cron} for cron in ("often", "", None, "0 0 30 2 *", "0 0 */30 2 1#5", "0," * 200 + "0 * * * *")),
        *({"timezone": zone} for zone in ("Mars/Base", "Europe", "../x", "", None, UTC)),
        {"overlap": "queue"},
        {"priority": 0.5},
        {"tags": {"a=": "b"}},
    ):
        with pytest.raises(Invalid):
            await runs.schedule("s", job, **{"cron": TENS} | options)
    for arguments in ((), (1,), (User("x" * 300_000),)):
        with pytest.raises(PayloadError):
            await runs.schedule("s", digest, *arguments, cron=TENS)
    with pytest.raises(TypeError, match="@workflow"):
        await runs.schedule("s", print, cron=TENS)
    for call in (runs.pause_schedule, runs.resume_schedule, runs.describe_schedule):
        with pytest.raises(ScheduleNotFound):
            await call("s")
    assert await schedule_keys(kv) == []


@pytest.mark.parametrize(
    ("first_day", "expected"),
    [
        (datetime(2030, 3, 30, tzinfo=UTC), ["30 01:30", "31 01:00", "01 00:30"]),  # 02:30 does not exist on the 31st
        (datetime(2030, 10, 26, tzinfo=UTC), ["26 00:30", "27 00:30", "28 01:30"]),  # and comes twice on the 27th
    ],
)
def test_a_daily_time_ticks_once_when_clocks_change(first_day, expected):
    now, found = int(first_day.timestamp() * 1000), []
    stored = StoredSchedule("s", Definition("w", "30 2 * * *", "Europe/Paris"), "seed", now, now, now)
    for time in range(now, now + timedelta(days=3) // timedelta(milliseconds=1), 600_000):
        if tick := schedules.due_tick(stored, time, UNCORRECTED):
            assert stored.due_at == tick * 1000
            found.append(f"{datetime.fromtimestamp(tick, UTC):%d %H:%M}")
        stored = schedules.handled(stored, time, UNCORRECTED)
    assert found == expected


def test_a_caller_whose_clock_trails_cannot_bring_a_tick_back():
    stored = schedules.handled(StoredSchedule("s", Definition("w", TENS), "seed", 0, 0, 0), 10_000, UNCORRECTED)
    edited = schedules.redefined(stored, replace(stored.definition, priority=1), 9_000, UNCORRECTED)
    assert (edited.due_at, schedules.due_tick(edited, 11_000, UNCORRECTED)) == (20_000, None)


@pytest.mark.slow
@simulated
async def test_idle_schedules_cause_no_requests_and_no_tasks(cluster, kv, runs):
    async def idle():
        async with cluster.client() as own, Worker(own, [job]):
            await asyncio.sleep(5)
            spies = {
                name: mock.AsyncMock(wraps=getattr(own, name)) for name in ("get", "get_record", "scan_page", "txn")
            }
            with mock.patch.multiple(own, **spies):
                await asyncio.sleep(35)
            tasks = [task for task in asyncio.all_tasks() if "/workflows/" in task.get_coro().cr_code.co_filename]
            return sum(spy.await_count for spy in spies.values()), len(tasks)

    without = await idle()
    await asyncio.gather(*(runs.schedule(f"s{number}", job, cron="0 0 29 2 *") for number in range(100)))
    assert await idle() == without
    assert without[0] == 0


@simulated
async def test_a_schedule_is_stored_in_a_form_that_every_worker_can_run(cluster, kv, runs):
    for written, classic in (("@daily", "0 0 * * *"), ("0 9 * * SAT-SUN", "0 9 * * 6,0")):
        assert (await runs.schedule("job", job, cron=written, timezone="Asia/Calcutta")).cron == written
        stored = await kv.get_record(ScheduleKeys("job").record)
        assert decode(StoredSchedule, stored.value).definition.cron == classic
        await runs.schedule("job", job, cron=written, timezone="Asia/Calcutta")
        assert await kv.get_record(ScheduleKeys("job").record) == stored
    with mock.patch("kvstore.runs.ticks.ZoneInfo", return_value=UTC), pytest.raises(Invalid, match="only some"):
        await runs.schedule("job", job, cron="@daily", timezone="localtime")


def release(**options):
    async def nightly():
        pass

    return [workflow(name="nightly", **options)(nightly)]


@pytest.mark.parametrize(
    ("between", "stays", "started"),
    [
        (None, False, [10, 20]),
        ({"version": 2}, True, [20]),
        ({"version": 2}, False, [20]),
        ({"version": 3}, True, [20]),
        ({"version": 1}, True, [10, 20]),
    ],
)
def test_a_missed_tick_starts_unless_a_deployment_had_switched_the_cron_off(between, stays, started):
    async def main(cluster, kv, runs):
        base, on = await align(kv), release(version=2, cron=TENS)
        async with AsyncExitStack() as other:
            async with Worker(kv, on):
                await asyncio.sleep(1)
                if between is not None:
                    await other.enter_async_context(Worker(kv, release(**between)))
                await asyncio.sleep(1)
            await asyncio.sleep(1)
            if not stays:
                await other.aclose()
            await align(kv)
            async with Worker(kv, on):
                await align(kv)
        assert await ticks(runs, base) == started

    simulated(main)()


@simulated
async def test_a_cron_stays_on_while_any_worker_has_it_or_is_too_old_to_say(cluster, kv, runs):
    base, on = await align(kv), release(cron=TENS)
    async with Worker(kv, on):
        async with Worker(kv, release()):
            await align(kv)
        await asyncio.sleep(1)
    await kv.put(keys.worker_key("old"), encode(WorkerInfo(["nightly"])))
    async with Worker(kv, release()):
        await align(kv)
    async with Worker(kv, on):
        await asyncio.sleep(1)
    assert await ticks(runs, base) == [10, 20]


@simulated
async def test_a_worker_that_joins_during_the_switch_keeps_its_cron_on(cluster, kv, runs):
    base, on, workers = await align(kv), release(cron=TENS), queries.workers
    async with Worker(kv, on):
        await asyncio.sleep(1)

    async def outdated(store):
        found = await workers(store)
        patch.stop()
        await joined.enter_async_context(Worker(kv, on))
        await asyncio.sleep(1)
        return found

    (patch := mock.patch.object(crons, "queries", mock.Mock(workers=outdated))).start()
    async with AsyncExitStack() as joined, Worker(kv, release()):
        await asyncio.sleep(3)
        assert crons.queries is queries
    await align(kv)
    async with Worker(kv, on):
        await asyncio.sleep(1)
    assert await ticks(runs, base) == [10]
