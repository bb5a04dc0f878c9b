"""`kvctl workflows schedules` and the schedules of the blocking `Workflows`, with a real cluster and worker."""

import queue

from kvstore.client import SyncClient
from kvstore.workflows import Worker, Workflows, step, workflow
from tests.cli.conftest import Kvctl

NAME = "ada\x1b[2J"
COMMAND = ("workflows", "schedules")


def test_a_schedule_from_creation_to_deletion(ctl: Kvctl) -> None:
    sent: queue.Queue[str] = queue.Queue()

    @step
    def send(user: str) -> None:
        sent.put(user)

    @workflow
    async def digest(user: str) -> None:
        await send(user)

    create = (*COMMAND, "create", NAME, "digest", "--cron", "* * * * * *", "--timezone", "Europe/Paris")
    created = ctl(*create, "--input", '"Ada"', "--overlap", "skip", "--tag", "a=b", "--priority", "2")
    assert created.stdout.startswith("next tick: 2")
    assert "no worker serves 'digest'" in created.stderr
    with SyncClient(ctl.endpoints) as kv, Worker(kv, [digest]):
        runs = Workflows(kv)
        assert sent.get(timeout=30) == "Ada"
        assert ctl(*COMMAND, "pause", NAME).stdout == "paused\n"
        shown = ctl.json(*COMMAND, "show", NAME)
        assert [shown[field] for field in ("args", "overlap", "tags", "priority")] == [["Ada"], "skip", {"a": "b"}, 2]
        assert shown["last_run"] == runs.describe_schedule(NAME).last_run
        for text in (ctl(*COMMAND).stdout, ctl(*COMMAND, "show", NAME).stdout):
            assert all(part in text for part in (r"ada\x1b[2J", "Europe/Paris", "paused"))
            assert text.replace("\n", "").isprintable()
        assert runs.schedule(NAME, digest, "Bo", cron="0 9 1 1 *").paused
        assert ctl.json(*COMMAND, "resume", NAME)["next_tick"] == runs.schedules(prefix=NAME)[0].next_tick
        runs.schedule(NAME + "2", digest, "Cy", cron="0 9 1 1 *")
        first = ctl.json(*COMMAND, "list", "--prefix", "ada", "--limit", "1")
        second = ctl.json(*COMMAND, "list", "--prefix", "ada", "--cursor", first["cursor"])
        assert [one["name"] for one in first["schedules"] + second["schedules"]] == [NAME, NAME + "2"]
        assert runs.delete_schedule(NAME + "2")
    assert [ctl.json(*COMMAND, "delete", NAME)["deleted"] for _ in range(2)] == [True, False]
    assert ctl.json(*COMMAND) == {"schedules": [], "cursor": None}


def test_refusals(ctl: Kvctl) -> None:
    for action in ("show", "pause", "resume"):
        assert "kvctl workflows schedules" in ctl(*COMMAND, action, "missing", exit_code=3).stderr
    for options, message in ((("--cron", "often"), "invalid cron expression"), ((), "--cron")):
        refused = ctl(*COMMAND, "create", "bad", "digest", *options, exit_code=None)
        assert (refused.exit_code != 0, message in refused.stderr) == (True, True)
    ctl(*COMMAND, "show", "bad", exit_code=3)
