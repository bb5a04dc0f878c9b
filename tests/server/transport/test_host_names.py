"""A name whose lookup hangs or is slow affects only its own callers."""

import asyncio
import socket
import threading
from collections import Counter
from contextlib import suppress

import aiohttp
import pytest

from kvstore.server.transport.crash_detection import Reach, probe
from kvstore.server.transport.peer_dialer import PLAINTEXT
from kvstore.testing.polling import until
from kvstore.wire import host_names


class NameServer:
    def __init__(self):
        self.asked, self.answers, self._resolve = Counter(), threading.Event(), socket.getaddrinfo

    def getaddrinfo(self, host, *arguments):
        self.asked[host] += 1
        if host == "slow.test":
            self.answers.wait()
        if host == "missing.test":
            raise socket.gaierror("no such name")
        return self._resolve("127.0.0.1", *arguments)


@pytest.fixture
def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.answers.set()


async def test_retries_for_a_hung_name_share_one_thread_and_leave_other_names_working(names):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        for _ in range(20):
            assert await probe(f"slow.test:{port}", seconds_max=0.01) is Reach.UNKNOWN
            async with aiohttp.ClientSession(connector=PLAINTEXT.connector()) as session:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(session.get(f"http://slow.test:{port}/"), 0.01)
        assert await probe(f"quick.test:{port}", seconds_max=10) is Reach.OPEN
    assert names.asked == {"slow.test": 1, "quick.test": 1}


@pytest.mark.parametrize(("kept_seconds", "lookups"), [(60, 1), (-1, 2)])
async def test_a_late_answer_serves_the_next_caller_once(names, monkeypatch, kept_seconds, lookups):
    monkeypatch.setattr(host_names, "UNCLAIMED_SECONDS", kept_seconds)
    with suppress(TimeoutError):
        await asyncio.wait_for(host_names.look_up("slow.test", 1), 0.01)
    names.answers.set()
    await until(host_names._lookups[asyncio.get_running_loop(), "slow.test", 1, socket.AF_UNSPEC].done.is_set)
    assert (await host_names.look_up("slow.test", 1))[0][4] == ("127.0.0.1", 1)
    assert names.asked["slow.test"] == lookups
    await host_names.look_up("slow.test", 1)
    assert names.asked["slow.test"] == lookups + 1


async def test_a_failure_is_raised_and_not_remembered(names):
    for _ in range(2):
        with pytest.raises(socket.gaierror):
            await host_names.look_up("missing.test", 1)
    assert names.asked["missing.test"] == 2
