"""Context managers around steps and workers, and Django's connections around work on threads."""

import asyncio
import contextvars
import subprocess
import sys
import threading
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass

import click
import pytest

from kvstore.cli.server.worker_modules import load_hooks
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from kvstore.workflows import PayloadError, RunFailed, Worker, current, step, wait_signal, workflow
from tests.workflows.simulated import job, simulated

TENANT = contextvars.ContextVar("tenant", default=None)


@step(retries=1, backoff=0)
async def on_loop(fails):
    if fails:
        raise LookupError
    return TENANT.get()


@step
def on_thread():
    return [TENANT.get(), threading.current_thread().name]


@step(transactional=True)
async def in_transaction(txn):
    return TENANT.get()


@workflow
async def flow(fails=False):
    return [await on_loop(fails), (await on_thread())[0], await in_transaction()]


@contextmanager
def plain_hook(context):
    token = TENANT.set(context.step)
    with suppress(LookupError):
        yield
    TENANT.reset(token)


@asynccontextmanager
async def async_hook(context):
    await asyncio.sleep(0.01)
    with plain_hook(context):
        yield


@simulated
async def test_a_hook_surrounds_every_kind_of_step_and_hides_no_failure(cluster, kv, runs):
    for hook in (plain_hook, async_hook):
        async with Worker(kv, [flow], around_step=hook):
            assert await runs.result(await runs.start(flow)) == ["on_loop", "on_thread", "in_transaction"]
            with pytest.raises(RunFailed, match="LookupError"):
                await runs.result(await runs.start(flow, True))


@simulated
async def test_a_hook_that_raises_fails_the_attempt(cluster, kv, runs):
    @contextmanager
    def flaky():
        attempts.append(1)
        if len(attempts) == 1:
            raise ConnectionError
        yield

    attempts = []
    async with Worker(kv, [job], around_step=flaky):
        await runs.result(run_id := await runs.start(job, 0))
    assert (await runs.describe(run_id)).timeline[0].attempts == 2


@simulated
async def test_a_lifespan_that_raises_leaves_no_worker(cluster, kv, runs):
    @asynccontextmanager
    async def lifespan():
        raise ConnectionError
        yield

    with pytest.raises(ConnectionError):
        await Worker(kv, [job], lifespan=lifespan).__aenter__()
    assert await kv.count(prefix="workflows/workers/") == 0


@simulated
async def test_an_invalid_hook_is_refused(cluster, kv, runs):
    def undecorated():
        yield

    for hook in (undecorated, 7, lambda one, two: None):
        with pytest.raises(TypeError, match="around_step must"):
            Worker(kv, [job], around_step=hook)


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running:
        yield running


def test_hooks_of_a_blocking_client_share_tasks_threads_and_variables(cluster):
    @asynccontextmanager
    async def lifespan(worker):
        token = TENANT.set("from the lifespan")
        async with asyncio.TaskGroup():
            events.append(("open", worker.id))
            yield
        TENANT.reset(token)
        events.append(("close", worker.id))

    @contextmanager
    def around_step():
        events.append(threading.current_thread().name)
        yield

    @workflow
    async def threaded():
        return await on_thread()

    events = []
    with cluster.sync_client() as kv, Worker(kv, [threaded], lifespan=lifespan, around_step=around_step) as worker:
        assert worker.runs.result(worker.runs.start(threaded)) == ["from the lifespan", "kvstore-step"]
    assert events == [("open", None), "kvstore-step", ("close", None)]


def test_the_command_finds_hooks_but_not_that_of_a_web_application(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "path", list(sys.path))
    sources = {
        "hooked": "def around_step(context): ...\ndef lifespan(worker): ...",
        "hooked_web": "def lifespan(app): ...",
        "hooked_twice": "def lifespan(): ...",
    }
    for name, source in sources.items():
        (tmp_path / f"{name}.py").write_text(source)
    first, web, second = (str(tmp_path / f"{name}.py") for name in sources)
    assert [hook.__module__ for hook in load_hooks([first, web]).values()] == ["hooked"] * 2
    assert "not using hooked_web.lifespan" in capsys.readouterr().err
    with pytest.raises(click.UsageError, match="two modules define lifespan"):
        load_hooks([first, second])


DJANGO = """
import sys, threading
import django
from django.conf import settings
from django.db import connection
from kvstore.client import SyncClient
from kvstore.recipes import Queue
from kvstore.workflows import Worker, step, workflow

def query(*_):
    assert not connection.queries
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    connection.connection.close()  # as when the database restarts
    handled.release()

@step(retries=0)
def unconfigured(): ...

@workflow
async def report(configured):
    await (step(query, retries=0) if configured else unconfigured)()

handled = threading.Semaphore(0)
with SyncClient(sys.argv[1], timeout=60) as kv, Worker(kv, [report]) as worker:
    worker.runs.result(worker.runs.start(report, False))
    settings.configure(DEBUG=True, DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[2]}})
    django.setup()
    queue = Queue(kv, "reports", max_attempts=1)
    with queue.consume(query):
        for _ in range(3):
            worker.runs.result(worker.runs.start(report, True))
            queue.enqueue("a")
            assert handled.acquire(timeout=60) and handled.acquire(timeout=60)
"""


DJANGO_ATOMIC = """
import sys
from contextlib import nullcontext, suppress
import django
from django.conf import settings
from django.db import transaction
from kvstore.client import SyncClient
from kvstore.workflows import Worker, step, workflow

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[2]}})
django.setup()

@step(retries=0)
def save(savepoint):
    assert not django.db.connection.savepoint_ids
    django.db.connection.cursor().execute("select 1")
    with suppress(django.db.IntegrityError), transaction.atomic(savepoint=savepoint):  # `Model.save` makes none
        raise django.db.IntegrityError

def rows():
    with transaction.atomic():
        yield

@step(retries=0)
def leave_open(raises):
    next(cursor := rows())
    if raises:
        raise KeyError
    transaction.atomic().__enter__()

@workflow
async def report():
    for raises, expected in ((True, KeyError), (False, transaction.TransactionManagementError)):
        with suppress(expected):
            await leave_open(raises)
            raise AssertionError("the open transaction went unnoticed")
        await save(True)
    with suppress(transaction.TransactionManagementError):
        await save(False)
        raise AssertionError("the rollback went unnoticed")

def hook(context):
    return transaction.atomic() if context.threaded else nullcontext()

with SyncClient(sys.argv[1], timeout=60) as kv, Worker(kv, [report], around_step=hook) as worker:
    worker.runs.result(worker.runs.start(report))
"""


DJANGO_ASYNC = """
import asyncio, sys
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from kvstore.client import Client
from kvstore.recipes import Queue
from kvstore.workflows import Worker, step, workflow

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[2]}})
django.setup()

@sync_to_async  # as the async methods of the ORM are
def execute():
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    connection.connection.close()
    connection.is_usable = lambda: False  # SQLite's backend never checks

async def query(*_):
    try:
        await execute()
    except django.db.Error:
        return False
    handled.release()
    return True

async def handle(message):
    assert await query()

@workflow
async def report():
    assert await step(query)() or await step(query)()  # the step itself never fails

async def main():
    async with Client(sys.argv[1], timeout=60) as kv, Worker(kv, [report]) as worker:
        queue = Queue(kv, "async reports", max_attempts=2, backoff=0.01)
        async with queue.consume(handle), asyncio.timeout(60):
            for _ in range(3):
                await worker.runs.result(await worker.runs.start(report))
                await queue.enqueue("a")
                assert await handled.acquire() and await handled.acquire()

handled = asyncio.Semaphore(0)
asyncio.run(main())
"""


DJANGO_BUSY_LOOP = """
import asyncio, sys, threading
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from kvstore.recipes.django_connections import repair_async_connections

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
django.setup()
failed = threading.Event()

def query():
    with connection.cursor() as cursor:
        cursor.execute("select 1")

def drop_and_fail():
    query()
    connection.connection.close()
    connection.is_usable = lambda: False
    try:
        query()
    except django.db.Error:
        failed.set()

async def main():
    repair_async_connections()
    failing = asyncio.create_task(sync_to_async(drop_and_fail)())
    await asyncio.sleep(0)
    assert failed.wait(30)  # the first repair has run, but the loop has not learned of it
    repair_async_connections()
    await failing
    await asyncio.sleep(0)
    await sync_to_async(query)()

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_repair_that_ran_before_a_failure_of_django_does_not_stand_for_the_next(tmp_path):
    subprocess.run([sys.executable, "-c", DJANGO_BUSY_LOOP, tmp_path / "app.db"], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("program", [DJANGO, DJANGO_ASYNC], ids=["plain", "async"])
def test_steps_and_handlers_outlive_a_dropped_connection_of_django(cluster, tmp_path, program):
    subprocess.run([sys.executable, "-c", program, cluster.endpoints[0], tmp_path / "app.db"], check=True)


@pytest.mark.slow
def test_a_broken_or_open_transaction_of_django_fails_its_own_step_and_no_other(cluster, tmp_path):
    subprocess.run([sys.executable, "-c", DJANGO_ATOMIC, cluster.endpoints[0], tmp_path / "app.db"], check=True)


@simulated
async def test_a_hook_that_fails_at_its_exit_fails_a_success_and_replaces_no_error(cluster, kv, runs):
    @contextmanager
    def around_step():
        try:
            yield
        finally:
            raise ConnectionError

    @step(retries=1, backoff=0, no_retry=PermissionError)
    async def charge(allowed):
        attempts.append(allowed)
        if not allowed:
            raise PermissionError

    @workflow
    async def flow():
        errors = await asyncio.gather(charge(True), charge(False), return_exceptions=True)
        return [type(one).__name__ for one in errors]

    attempts = []
    async with Worker(kv, [flow], around_step=around_step):
        assert await runs.result(await runs.start(flow)) == ["ConnectionError", "PermissionError"]
    assert sorted(attempts) == [False, True, True]


@simulated
async def test_a_plain_hook_surrounds_the_awaitable_that_a_plain_function_returns(cluster, kv, runs):
    @contextmanager
    def around_step():
        token = TENANT.set("inside")
        yield
        TENANT.reset(token)

    @workflow
    async def flow():
        return await step(lambda: on_loop.function(False), name="decorated")()

    async with Worker(kv, [flow], around_step=around_step):
        assert await runs.result(await runs.start(flow)) == "inside"


@pytest.mark.parametrize(("blocks", "expected"), [("hook", ["rollback"]), ("step", ["charge", "rollback"])])
def test_an_attempt_that_was_given_up_neither_begins_nor_commits(cluster, blocks, expected):
    events, blocked, release = [], threading.Event(), threading.Event()

    def block(where):
        if where == blocks:
            blocked.set()
            release.wait()

    @contextmanager
    def around_step():
        block("hook")
        try:
            yield
        except Exception:
            events.append("rollback")
        else:
            events.append("commit")

    @step(interruptible=True)
    def charge():
        block("step")
        events.append("charge")

    @workflow
    async def hasty():
        task = asyncio.ensure_future(charge())
        await wait_signal("give up")
        task.cancel()

    with cluster.sync_client() as kv, Worker(kv, [hasty], around_step=around_step) as worker:
        try:
            run_id = worker.runs.start(hasty)
            eventually(blocked.is_set)
            worker.runs.signal(run_id, "give up")
            worker.runs.result(run_id)
        finally:
            release.set()
        eventually(lambda: {"commit", "rollback"} & {*events})
    assert events == expected


@simulated
async def test_a_hook_does_not_commit_a_step_whose_result_cannot_be_stored(cluster, kv, runs):
    @contextmanager
    def committing(context):
        seen.append(context.threaded)
        yield
        seen.append("committed")

    async def on_the_loop():
        return object()

    @workflow
    async def unstorable():
        for function in (on_the_loop, lambda: object(), lambda: on_the_loop()):
            with pytest.raises(PayloadError):
                await step(function, name="unstorable")()

    seen = []
    async with Worker(kv, [unstorable], around_step=committing):
        await runs.result(await runs.start(unstorable))
    assert seen == [False, True, True, "committed", True]  # the last function only returns the work


@simulated
async def test_a_frozen_exception_passes_through_hooks(cluster, kv, runs):
    @dataclass(frozen=True)
    class Declined(Exception):
        code: int

    @step(no_retry=Declined)
    def charge():
        raise Declined(current().attempt)

    @workflow
    async def pay():
        try:
            await charge()
        except Declined as error:
            return error.code

    for hook in (None, plain_hook, async_hook):
        async with Worker(kv, [pay], around_step=hook):
            assert await runs.result(await runs.start(pay)) == 1


@simulated
async def test_a_step_does_not_time_out_while_its_hook_commits(cluster, kv, runs):
    @contextmanager
    def committing():
        yield
        commits.append(current().attempt)
        time.sleep(3)

    @step(timeout=1)
    def insert():
        time.sleep(2 if current().attempt == 1 else 0)
        return current().attempt

    @workflow
    async def flow():
        return await insert()

    commits = []
    async with Worker(kv, [flow], around_step=committing):
        assert await runs.result(await runs.start(flow)) == 2
        await asyncio.sleep(10)
    assert commits == [2]


@simulated
async def test_a_commit_that_fails_after_the_timeout_fails_only_its_step(cluster, kv, runs):
    @contextmanager
    def committing():
        yield
        time.sleep(3)
        raise KeyError

    @step(timeout=1, retries=0)
    def insert():
        pass

    @workflow
    async def flow():
        with pytest.raises(KeyError):
            await insert()

    reported = []
    asyncio.get_running_loop().call_exception_handler = reported.append
    async with Worker(kv, [flow], around_step=committing):
        await runs.result(await runs.start(flow))
    assert reported == []


@simulated
async def test_a_rollback_outlasts_an_interruption_and_a_shutdown(cluster, kv, runs):
    @asynccontextmanager
    async def rolling_back():
        try:
            yield
        finally:
            await asyncio.sleep(2)
            events.append("rolled back")

    @contextmanager
    def lifespan():
        yield
        events.append("closed")

    @step(timeout=1, interruptible=True)
    async def hang():
        await asyncio.sleep(3600)

    @workflow
    async def impatient():
        with suppress(TimeoutError):
            await asyncio.wait_for(hang(), 2)

    events = []
    async with Worker(kv, [impatient, job], around_step=rolling_back, lifespan=lifespan, shutdown_timeout=0):
        await runs.start(job, 3600)
        await runs.result(await runs.start(impatient))
        await asyncio.sleep(5)
    assert events == ["rolled back", "rolled back", "closed"]
