"""The library's waits for a run to stop, or to publish a value: `runs.outcomes` with its timeouts and exceptions."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvstore.client import Client
from kvstore.recipes.tasks import first
from kvstore.runs.outcomes import Ending as Ending
from kvstore.runs.outcomes import Outcome, is_settled
from kvstore.runs.records import Failure
from kvstore.workflows.errors import NotPublished, RunPaused
from kvstore.workflows.source import ClientSource

LOCAL_WAIT_SECONDS = 1.0  # an execution does not notice during a step that its run was deleted or taken over


async def wait(
    kv: Client,
    run_id: str,
    timeout: float | None,
    local: asyncio.Future[Ending | None] | None = None,
    *,
    new: bool = False,
    created_at: int | None = None,
) -> Ending:
    """Wait until the run is finished or paused. `new` skips a read that would come too early."""
    if timeout == 0:
        if ending := await Outcome(run_id, created_at).read_ending(kv):
            return ending
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                if local is not None:
                    await first(local, timeout=LOCAL_WAIT_SECONDS)
                    if local.done() and (ending := local.result()) and created_at in (None, ending[0].created_at):
                        return ending
                return await Outcome(run_id, created_at).ending(ClientSource(kv, singly=True), new=new)
    raise TimeoutError(f"run {run_id!r} did not finish within {timeout:g} s")


async def wait_published(
    kv: Client,
    run_id: str,
    name: str,
    timeout: float | None,
    show: Callable[[Failure], Failure],
    created_at: int | None,
) -> bytes:
    """The latest payload. Waits for the first one."""
    outcome, found = Outcome(run_id, created_at), None
    if timeout == 0:
        found = await outcome.read_published(kv, name)
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                found = await outcome.published(ClientSource(kv, singly=True), name)
    if found is None or not is_settled(found):
        raise TimeoutError(f"run {run_id!r} did not publish {name!r} within {timeout:g} s")
    run, value = found
    if value is not None:
        return value
    if run.status == "paused":
        raise RunPaused(run_id, run.error and show(run.error))
    raise NotPublished(f"run {run_id!r} did not publish {name!r}, and its status is {run.status}")
