"""GET /v1/events: the dashboard's server-sent events.

The events are `hello` on connecting, `map` when a route changes, and `beat`, a status update, every second. One task
encodes each update once for all subscribers with the same role and grants.

Invariant: nothing is polled or computed without a subscriber.
Invariant: there are at most SUBSCRIBERS_MAX subscribers. One that falls WAITING_MAX messages behind is disconnected,
           which bounds memory without skipping messages.
Invariant: a slow or failed source delays an update by at most GATHER_SECONDS_MAX. Its last value is then used,
           except for rates and running operators.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from aiohttp import web

from kvstore import __version__
from kvstore.base import documents
from kvstore.base.clock import SystemClock
from kvstore.base.documents.verdict import Verdict
from kvstore.base.errors import KVError, Overloaded
from kvstore.server.api.dashboard.keyspace_load import heaviest
from kvstore.server.api.dashboard.notices import notices
from kvstore.server.api.dashboard.snapshot import MapMaker, RateMeter, heat, node_rows, totals
from kvstore.server.api.dashboard.standing import standing_of, troubles
from kvstore.server.api.http.connection import close_on_eof
from kvstore.server.api.http.identity import principal_of, recheck
from kvstore.server.api.http.sockets import reset
from kvstore.server.api.http.sse import RETRY, event_stream, message
from kvstore.server.api.rest.arguments import query_of
from kvstore.server.api.rest.verdict import VerdictEndpoint
from kvstore.server.service import shown
from kvstore.server.service.principal import Principal
from kvstore.server.service.protocol import Admin, DataService
from kvstore.wire.stream import Routes

logger = logging.getLogger(__name__)

SUBSCRIBERS_MAX = 64
WAITING_MAX = 6  # messages; about as many seconds
BEAT_SECONDS = 1.0
MAP_SECONDS = 0.2  # minimum interval between maps; see _map_pause
MAP_SHARDS_A_SECOND = 10_000
GATHER_SECONDS_MAX = 0.6  # every source has a shorter timeout of its own
RECORDS_SECONDS_MAX = 0.4  # a frozen peer must not keep the members' states out of an update
VERDICT_SECONDS_MAX = 0.5  # one that takes longer is in the next update
SERIES_MAX = 300  # chart points sent to a new subscriber


class Source[T]:
    """A value that is polled for each update, and kept if polling fails."""

    def __init__(self, fetch: Callable[[], Awaitable[T]], empty: T) -> None:
        self._fetch = fetch
        self.value = empty
        self.error = ""  # why the last refresh failed; empty on success

    async def refresh(self) -> None:
        try:
            async with asyncio.timeout(GATHER_SECONDS_MAX):
                self.value = await self._fetch()
            self.error = ""
        except KVError as error:
            self.error = error.message
        except TimeoutError:
            self.error = "timed out"


class Subscriber:
    """One client's queue of outgoing events."""

    def __init__(self, first: Sequence[bytes], on_slow: Callable[[], None]) -> None:
        """`on_slow` disconnects a client that stops reading."""
        self._waiting: deque[bytes] = deque(first)
        self._on_slow = on_slow
        self._ready = asyncio.Event()
        self._ready.set()

    def put(self, data: bytes) -> None:
        if len(self._waiting) >= WAITING_MAX:
            self.end()
            self._on_slow()
        else:
            self._waiting.append(data)
            self._ready.set()

    def end(self) -> None:
        self._waiting.clear()
        self._ready.set()

    async def take(self) -> bytes:
        """Wait for and return the queued messages. Returns b"" when the stream ends."""
        await self._ready.wait()
        self._ready.clear()
        data = b"".join(self._waiting)
        self._waiting.clear()
        return data


class Audience:
    """The subscribers who see the same keys."""

    def __init__(self, principal: Principal) -> None:
        self.principal = principal
        self.subscribers: dict[Subscriber, None] = {}
        self.last: list[bytes] = []  # the last map and beat, for new subscribers
        self._maps = MapMaker()

    def send_map(self, routing: Routes) -> None:
        self.last = [message("map", self._maps.make(shown.routes(self.principal, routing)))]
        self._send_last()

    def send_beat(self, beat: documents.Beat) -> None:
        self.last[1:] = [message("beat", shown.beat(self.principal, beat))]
        self._send_last()

    def _send_last(self) -> None:
        for subscriber in list(self.subscribers):
            subscriber.put(self.last[-1])


def _audience_key(principal: Principal) -> object:
    return principal.role == "admin" or tuple(principal.grants)


class EventFeed:
    """Produces events while there are subscribers."""

    def __init__(
        self, service: DataService, admin: Admin, verdict: VerdictEndpoint, *, hello: documents.Greeting
    ) -> None:
        self._service = service
        self._admin = admin
        self._hello = hello
        self._subscribers: dict[Subscriber, object] = {}  # with the key of their audience
        self._audiences: dict[object, Audience] = {}
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        self._clock = SystemClock()
        self._meter = RateMeter()
        self._members: Source[list[documents.Member]] = Source(partial(admin.members, seconds=RECORDS_SECONDS_MAX), [])
        self._census: Source[documents.Census | None] = Source(admin.observation.census, None)
        self._pulses: Source[dict[str, documents.Pulse | None]] = Source(admin.observation.pulses, {})
        self._verdict: Source[Verdict | None] = Source(partial(verdict.current, seconds=VERDICT_SECONDS_MAX), None)
        self._series: deque[documents.ChartPoint] = deque(maxlen=SERIES_MAX)
        self._last_event = 0  # the last event log entry sent
        self._version = -1  # routes version of the last map
        self._shard_ids: list[int] = []  # in that map's order
        self._keyspaces: Mapping[str, int] = {}  # that map's numbers, by name
        self._routing: Routes | None = None  # of that map
        self._beat: documents.Beat | None = None  # the last one, if it is of that map

    @property
    def subscribers(self) -> int:
        return len(self._subscribers)

    def subscribe(self, principal: Principal, on_slow: Callable[[], None]) -> Subscriber:
        """Raises Overloaded."""
        if self._closed or len(self._subscribers) >= SUBSCRIBERS_MAX:
            raise Overloaded(f"this node serves at most {SUBSCRIBERS_MAX} dashboard connections", retry_after_ms=5_000)
        return self._add(principal, on_slow)

    def move(self, subscriber: Subscriber, principal: Principal, on_slow: Callable[[], None]) -> Subscriber:
        """Replace the subscription of a caller whose grants have changed. The new one begins with a hello."""
        moved = self._add(principal, on_slow)
        self.unsubscribe(subscriber)
        return moved

    def _add(self, principal: Principal, on_slow: Callable[[], None]) -> Subscriber:
        if self._task is None:
            self._begin()
        elif self._routing is not None:
            self._send_map()  # the cached map may predate a change that this user just made
        key = _audience_key(principal)
        if (audience := self._audiences.get(key)) is None:
            audience = self._audiences[key] = Audience(principal)
            if self._routing is not None:
                audience.send_map(self._routing)
            if self._beat is not None:
                audience.send_beat(self._beat)
        events = [event for event in self._admin.observation.events(0) if event["number"] <= self._last_event]
        hello: documents.Hello = {
            **self._hello,
            "at_ms": self._clock.wall_ms(),
            "series": list(self._series),
            "events": shown.events(principal, events),
        }
        first = [RETRY, message("hello", hello), *audience.last]
        subscriber = Subscriber(first, on_slow)
        self._subscribers[subscriber] = key
        audience.subscribers[subscriber] = None
        return subscriber

    def unsubscribe(self, subscriber: Subscriber) -> None:
        key = self._subscribers.pop(subscriber)
        del self._audiences[key].subscribers[subscriber]
        if not self._audiences[key].subscribers:
            del self._audiences[key]
        if not self._subscribers and self._task is not None:
            self._task.cancel()
            self._task = None

    def close(self) -> None:
        """End all subscriptions at shutdown."""
        self._closed = True
        for subscriber in list(self._subscribers):
            subscriber.end()

    def _begin(self) -> None:
        self._routing = self._beat = None
        for audience in self._audiences.values():  # those of a feed that has failed
            audience.last.clear()
        self._version = -1
        self._meter.forget()
        self._members.value, self._verdict.value = [], None  # they may be days old
        events = self._admin.observation.events(0)
        self._last_event = events[-1]["number"] if events else 0
        self._task = asyncio.get_running_loop().create_task(self._run(), name="events")

    async def _run(self) -> None:
        try:
            while True:
                await self._beat_and_wait()
        except Exception:
            logger.exception("bug in the event feed")
            for subscriber in list(self._subscribers):
                subscriber.end()  # browsers reconnect, which restarts the feed
            self._task = None
            raise

    async def _beat_and_wait(self) -> None:
        """One beat, then maps as the routes change until the next one is due."""
        loop = asyncio.get_running_loop()
        due = loop.time() + BEAT_SECONDS
        await asyncio.gather(
            self._members.refresh(), self._census.refresh(), self._pulses.refresh(), self._verdict.refresh()
        )
        self._send_map()
        self._send_beat()
        while (left := due - loop.time()) > 0:
            pause = self._map_pause()
            if left <= pause:
                await asyncio.sleep(left)
                return
            await asyncio.sleep(pause)
            with contextlib.suppress(KVError):  # too many waiters; the next update checks again
                await self._service.wait_routes(self._version, due - loop.time())
            self._send_map()

    def _map_pause(self) -> float:
        return max(MAP_SECONDS, len(self._shard_ids) / MAP_SHARDS_A_SECOND)

    # -- the messages ----------------------------------------------------------------------------------------------

    def _send_map(self) -> None:
        routing = self._service.routing(self._version if self._version >= 0 else 0)
        if routing.version == self._version:
            return
        routing = self._service.routing()
        self._version = routing.version
        self._shard_ids = [route.id for route in routing.routes]
        self._keyspaces = routing.keyspaces
        self._routing, self._beat = routing, None
        for audience in list(self._audiences.values()):
            audience.send_map(routing)

    def _send_beat(self) -> None:
        pulses, census, now_ms = self._pulses.value, self._census.value, self._clock.wall_ms()
        rates = {node: self._meter.take(node, pulse) for node, pulse in pulses.items()}
        point = totals(pulses, rates, at_ms=now_ms)
        self._series.append(point)
        events = self._admin.observation.events(self._last_event)
        if events:
            self._last_event = events[-1]["number"]
        usage: list[documents.KeyspaceLoad] = [
            {"name": name, **self._admin.tenants.describe(number)} for name, number in self._keyspaces.items()
        ]
        current = None if self._census.error else census
        operators = census["operators"] if census else []
        if current is None:  # operators end with their driver
            operators = [one for one in operators if one["state"] != "running"]
        beat: documents.Beat = {
            "at_ms": point["at_ms"],
            "reads": point["reads"],
            "writes": point["writes"],
            "p50_ms": point["p50_ms"],
            "p99_ms": point["p99_ms"],
            "version": self._version,
            "driver": current["driver"] if current else None,
            "driver_ready": current["ready"] if current else False,
            "driver_error": self._census.error,
            "members_error": self._members.error,
            "nodes": node_rows(self._members.value, pulses, census, rates),
            "heat": heat(self._shard_ids, census, () if self._pulses.error else pulses.values()),
            "keyspaces": heaviest(usage),
            "operators": operators,
            "events": list(events),
        }
        if (verdict := self._verdict.value) is not None:
            beat["verdict"] = verdict
        for row in beat["nodes"]:
            row["standing"] = standing_of(row, verdict)
        beat["troubles"], beat["notices"] = list(troubles(verdict).items()), list(notices(beat))
        self._beat = beat
        for audience in list(self._audiences.values()):
            audience.send_beat(beat)


class EventsEndpoint:
    """Streams the feed, with one subscription per request. It shares `verdict` with GET /v1/verdict."""

    def __init__(self, service: DataService, admin: Admin, *, node_name: str, cluster_id: str, writes: bool) -> None:
        hello = documents.Greeting(node=node_name, cluster=cluster_id, version=__version__, writes=writes)
        self.verdict = VerdictEndpoint(service, admin, node_name=node_name)
        self.feed = EventFeed(service, admin, self.verdict, hello=hello)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        query_of(request, frozenset())
        transport, principal = request.transport, principal_of(request)

        def disconnect() -> None:
            if transport is not None:
                reset(transport)

        subscriber = self.feed.subscribe(principal, disconnect)
        try:
            response = event_stream()
            close_on_eof(request)
            with contextlib.suppress(ConnectionError):  # the normal end: the page was closed
                await response.prepare(request)
                while data := await subscriber.take():
                    try:
                        recheck(request)
                        former, principal = principal, principal_of(request)
                        if _audience_key(principal) != _audience_key(former):  # `data` is of the former view
                            subscriber = self.feed.move(subscriber, principal, disconnect)
                            continue
                    except KVError:
                        disconnect()
                        break
                    await response.write(data)
            return response
        finally:
            self.feed.unsubscribe(subscriber)

    async def close(self, _: web.Application) -> None:
        self.feed.close()
        self.verdict.close()
