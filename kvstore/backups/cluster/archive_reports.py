"""Reports a follower's progress to the cluster, which monitors it.

Invariant: a failed report never stops the follower.
"""

import asyncio
import logging
import os
import string
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from kvstore.backups.archive.history import ArchiveCondition
from kvstore.base import documents
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.limits import ARCHIVE_LOCATION_CHARS_MAX, ARCHIVE_REPORT_SECONDS_MAX
from kvstore.base.site import PROBLEM_CHARS_MAX
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest

if TYPE_CHECKING:
    from kvstore.backups.archive.follower import Follower

logger = logging.getLogger("kvstore.archive")

FIRST_REPORT_SECONDS = 1.0  # and between attempts until the follower has listed the keyspaces
REPORT_SECONDS = 10.0
DENIED_SECONDS = 3_600.0  # each denial is a line in the audit log


def location_of(url: str) -> str:
    """The archive's name in the cluster: its URL or absolute path, as printable ASCII. Idempotent."""
    whole = url.rstrip("/") if "://" in url else os.path.abspath(url)
    text = quote(os.fsencode(whole), safe=string.punctuation + " ")
    half = (ARCHIVE_LOCATION_CHARS_MAX - 3) // 2
    return text if len(text) <= ARCHIVE_LOCATION_CHARS_MAX else f"{text[:half]}...{text[-half:]}"


def _report(url: str, interval: float, ages: Mapping[int, float | None], condition: ArchiveCondition) -> dict[str, Any]:
    cuts = [
        {
            "number": number,
            "age_seconds": None if age is None else round(min(max(0, age), ARCHIVE_REPORT_SECONDS_MAX), 3),
        }
        for number, age in ages.items()
    ]
    report = {
        "location": location_of(url),
        "interval_seconds": min(interval, ARCHIVE_REPORT_SECONDS_MAX),
        "keyspaces": cuts,
    }
    return report | {field: ascii(text)[1:-1][:PROBLEM_CHARS_MAX] for field, text in asdict(condition).items()}


async def register(rest: Rest, url: str, interval: float, only: Container[str]) -> None:
    """Have the archive monitored before it is opened, because a follower that cannot start backs nothing up."""
    rows = await rest.get("/v1/keyspaces", list[documents.Keyspace])
    if numbers := [row["number"] for row in rows if row["name"] != LOCK_KEYSPACE and (not only or row["name"] in only)]:
        with suppress(CommandFailed):  # `report_ages` says why
            await rest.change(
                "POST", "/v1/archives", _report(url, interval, dict.fromkeys(numbers), ArchiveCondition())
            )


async def report_ages(rest: Rest, url: str, follower: Follower) -> None:
    """Run until cancelled. Another cluster that has taken the archived one's address gets no report."""
    pause, last_failure = FIRST_REPORT_SECONDS, ""
    while True:
        await asyncio.sleep(pause)
        if not (found := follower.ages()):
            continue
        report, archived = _report(url, follower.interval, found, follower.condition()), follower.cluster_id()
        try:
            if archived == (await rest.routes())["cluster_id"]:
                await rest.change("POST", "/v1/archives", report)
        except CommandFailed as failed:
            if failed.code != last_failure:
                logger.warning("the cluster cannot monitor this archive: %s", failed.message)
            pause, last_failure = DENIED_SECONDS if failed.code == "FORBIDDEN" else REPORT_SECONDS, failed.code
        else:
            pause, last_failure = REPORT_SECONDS, ""
