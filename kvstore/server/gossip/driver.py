"""Connects the protocol core to a UDP socket, a timer, and push-pull over the node's HTTP port.

    datagram   -> verify -> swim.receive --.                       .-> datagrams -> sign -> UDP
    timer      -> swim.tick ---------------+--> swim.take (flush) -+-> events -> on_event
    full state -> swim.pull_state ---------'                       '-> TCP probes -> swim.stream_answer

Invariant: the core runs only on the event loop and is never reentered. Every entry point ends with `_flush`.
Invariant: network input never raises. Errors in event handlers go to the loop's exception handler and stop no timer.

Called by: kvstore/node/gossip.
"""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec
from aiohttp import web

from kvstore.base.tasks import Tasks, report_bug
from kvstore.server.gossip.authentication import PAYLOAD_BYTES_MAX, PacketAuthenticator, Refusal
from kvstore.server.gossip.endpoint import Endpoint
from kvstore.server.gossip.events import Event, Forgotten, MemberChanged, MemberView, NameConflict, StreamProbe
from kvstore.server.gossip.member import Member, MemberState
from kvstore.server.gossip.payload import Piggyback
from kvstore.server.gossip.push_pull import FULL_STATE_VERSION, FullState, MakePushPull, PushPull
from kvstore.server.gossip.resolver import Target, text_of
from kvstore.server.gossip.settings import GossipSettings
from kvstore.server.gossip.swim import Swim
from kvstore.server.metrics import Histogram, Metrics
from kvstore.server.transport.backoff import Backoff
from kvstore.server.transport.hello import Identity
from kvstore.server.transport.quiet_log import REPEAT_SECONDS, QuietLog

log = logging.getLogger(__name__)

TIMER_SECONDS_MIN = 0.001  # prevents a busy loop if the core keeps returning the same deadline
JOIN_SECONDS_MIN = 0.1
JOIN_SECONDS_MAX = 5.0
SEEDS_AT_ONCE = 4
PIGGYBACK_PACKET_BYTES = 64 * 1_024
PIGGYBACK_PACKETS_MAX = 32  # 2 MiB per exchange; the rest waits for the next one
_REFUSAL_MESSAGES = {
    Refusal.CLUSTER: "the sender belongs to another cluster; check its --join and --initial-cluster",
    Refusal.OWN: "the sender has this node's id; check whether a copy of this data directory is running elsewhere",
    Refusal.UNSIGNED: "it is not signed; check --cluster-secret-file and --secret-mode on the sender",
    Refusal.SIGNED: "it is signed, and this node has no --cluster-secret-file",
    Refusal.FORGED: "it is signed with a different secret; check --cluster-secret-file on the sender",
    Refusal.VERSION: "it uses an unsupported protocol version",
}


class GossipDriver:
    """One node's gossip. Call `start`, then `leave` on a graceful shutdown, then `close`."""

    def __init__(
        self,
        *,
        me: Member,
        cluster: str,
        boot: str,
        boots: int,
        endpoint: Endpoint,
        secrets: Sequence[bytes],
        seeds: Callable[[], Sequence[str]],
        piggyback: Piggyback,
        rng: random.Random,
        settings: GossipSettings,
        on_event: Callable[[Event], None],
        push_pull: MakePushPull = PushPull,
    ) -> None:
        """Take ownership of `endpoint`. Raises Invalid if `me` is not a valid member record.

        `seeds` returns addresses of possible members, which are retried whenever no live peer is known. Simulations
        replace `push_pull`.
        """
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._rng = rng
        self._seeds = seeds
        self._piggyback = piggyback
        self._on_event = on_event
        self._endpoint = endpoint
        self._authenticator = PacketAuthenticator(cluster=cluster, node=me.node, boots=boots, secrets=secrets)
        self._swim = Swim(me, settings=settings, rng=rng, now=self.now(), piggyback=piggyback, budget=PAYLOAD_BYTES_MAX)
        identity = Identity(cluster=cluster, node=me.node, name=me.name, boot=boot, address=me.address)
        self._push_pull = push_pull(identity, self, secrets)
        self._quiet = QuietLog(log)
        self._refused: dict[Refusal, int] = {}
        self._refusal_logged_at: dict[Refusal, float] = {}
        self._changes: Counter[MemberState] = Counter()
        self._tasks = Tasks()
        self._timer: asyncio.Handle | None = None
        self._timer_due = 0.0  # loop time; uvloop's handle for an immediate call does not expose it
        self._flushing = False
        self._running = False
        self._left: asyncio.Future[None] | None = None
        self._asked_seeds: set[str] = set()

    # -- lifecycle

    def routes(self) -> list[web.RouteDef]:
        """To be added to the node's application."""
        return self._push_pull.routes()

    def start(self) -> None:
        assert not self._running
        self._running = True
        self._endpoint.open(self._on_datagram, self._flush)
        self._push_pull.start()
        self._tasks.spawn(self._join(), "gossip-join")
        self._tasks.spawn(self._run_push_pull(), "gossip-push-pull")
        self._flush()

    async def leave(self, seconds_max: float) -> None:
        """Announce a graceful departure, waiting up to `seconds_max` for it to spread."""
        if not self._running:
            return
        self._left = self._loop.create_future()
        self._swim.leave(self.now())
        self._flush()
        try:
            async with asyncio.timeout(seconds_max):
                await self._left
        except TimeoutError:
            pass  # peers will detect the departure by probing

    async def close(self) -> None:
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()
        await self._push_pull.close()
        await self._endpoint.close()

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """The secrets accepted from now on; the first one signs."""
        self._authenticator.set_secrets(secrets)
        self._push_pull.set_secrets(secrets)

    # -- queries

    def now(self) -> float:
        """The clock used in `members`, in seconds."""
        return self._loop.time()

    def members(self) -> list[MemberView]:
        """All known members in any state, including this node."""
        return self._swim.view()

    def member(self, node: str) -> Member | None:
        return self._swim.member(node)

    def round_trips(self, node: str) -> Histogram | None:
        """The times of the probes that the node answered directly, if any."""
        return self._swim.round_trips(node)

    def alive(self, node: str) -> bool:
        """Whether the node is alive or suspect."""
        member = self._swim.member(node)
        return member is not None and not member.is_gone

    @property
    def health(self) -> int:
        return self._swim.health

    # -- notifications from the node

    def declare_left(self, node: str) -> None:
        """Announce that the node was permanently removed."""
        self._swim.declare_left(node, self.now())
        self._flush()

    def wake(self) -> None:
        """Schedule sending of new piggyback items."""
        self._flush()

    # -- datagrams -------------------------------------------------------------------------------------------------

    def _on_datagram(self, datagram: bytes, source: Target) -> None:
        payload = self._authenticator.open(datagram)
        if isinstance(payload, Refusal):
            self._refuse(payload, source)
        else:
            self._swim.receive(payload, text_of(source), self.now())

    def _refuse(self, reason: Refusal, source: Target) -> None:
        """Count the rejection and log it at a limited rate."""
        self._refused[reason] = self._refused.get(reason, 0) + 1
        if reason not in _REFUSAL_MESSAGES:
            return
        now = self.now()
        if now - self._refusal_logged_at.get(reason, -REPEAT_SECONDS) >= REPEAT_SECONDS:
            self._refusal_logged_at[reason] = now
            log.warning("rejected a datagram from %s: %s", text_of(source), _REFUSAL_MESSAGES[reason])

    # -- the core --------------------------------------------------------------------------------------------------

    def _on_timer(self) -> None:
        self._timer = None
        try:
            self._swim.tick(self.now())
        finally:
            self._flush()

    def _flush(self) -> None:
        """Process all output of the core, then set the timer for its next deadline."""
        if self._flushing or not self._running:
            return  # stopped, or reentered from an event handler, in which case the outer call continues
        self._flushing = True
        try:
            while (output := self._swim.take()).datagrams or output.events or output.probes:
                for address, payload in output.datagrams:
                    self._endpoint.send(address, self._authenticator.wrap(payload))
                for event in output.events:
                    self._emit(event)
                for probe in output.probes:
                    self._tasks.spawn(self._probe(probe), f"gossip-probe {probe.node[:8]}")
        finally:
            self._flushing = False
        if self._left is not None and not self._left.done() and self._swim.left_spread():
            self._left.set_result(None)
        self._arm()

    def _arm(self) -> None:
        """Set the timer. An earlier timer is kept, since an early tick is harmless."""
        due = max(self._swim.next_at(), self.now() + TIMER_SECONDS_MIN)
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(due, self._on_timer)
        self._timer_due = due

    def _emit(self, event: Event) -> None:
        if isinstance(event, MemberChanged):
            if event.old is None or event.old.state != event.new.state:
                self._changes[event.new.state] += 1
        elif isinstance(event, NameConflict):
            self._warn_of_conflict(event)
        elif isinstance(event, Forgotten):
            self._authenticator.forget(event.node)
        try:
            self._on_event(event)
        except Exception as error:
            report_bug("failed to handle a gossip event", error)

    def _warn_of_conflict(self, event: NameConflict) -> None:
        one, other = event.one, event.other
        self._quiet.warn(
            f"conflict {one.node} {other.node}",
            f"DUPLICATE_NAME: two nodes are named {one.name}: {one.node[:8]} at {one.address} and "
            f"{other.node[:8]} at {other.address}; start one of them with a different --name",
            now=self.now(),
        )

    async def _probe(self, probe: StreamProbe) -> None:
        """Probe over TCP, since UDP to a healthy node may be lost or blocked."""
        seconds_max = self._settings.probe_seconds
        answers = await self._push_pull.answers(probe.address, node=probe.node, seconds_max=seconds_max)
        self._swim.stream_answer(probe.ticket, answers, self.now())
        self._flush()

    # -- push-pull -------------------------------------------------------------------------------------------------

    def tell(self) -> FullState:
        return FullState(
            FULL_STATE_VERSION, self._swim.push_state(), self._authenticator.seen(), self._piggyback.buckets()
        )

    def hear(self, state: FullState) -> None:
        if self._authenticator.hear(state.seen):
            log.warning(
                "peers have seen a higher boot count than this data directory records; it may have been restored "
                "from a copy"
            )
        self._swim.pull_state(state.members, self.now())
        self._flush()

    def lacking(self, buckets: bytes) -> list[msgspec.Raw]:
        packets = self._piggyback.differing(
            buckets, bytes_max=PIGGYBACK_PACKET_BYTES, packets_max=PIGGYBACK_PACKETS_MAX
        )
        return [item for packet in packets for item in packet]

    def receive_payload(self, items: Sequence[msgspec.Raw]) -> None:
        self._piggyback.receive(items, self.now())
        self._flush()

    async def _run_push_pull(self) -> None:
        """Periodically run push-pull with a random member."""
        while True:
            others = sum(not view.member.is_gone for view in self._swim.view())
            await asyncio.sleep(self._settings.push_pull_interval(others) * self._rng.uniform(0.8, 1.2))
            peer = self._swim.push_pull_peer()
            if peer is not None:
                await self._push_pull.exchange(peer.address, node=peer.node)

    async def _join(self) -> None:
        """Contact seeds until each has responded or is known. Start over whenever no peer is alive."""
        backoff = Backoff(seconds_min=JOIN_SECONDS_MIN, seconds_max=JOIN_SECONDS_MAX, rng=self._rng)
        while True:
            seeds = self._seeds_to_ask()
            if seeds:
                some = self._rng.sample(seeds, min(len(seeds), SEEDS_AT_ONCE))
                answered = await asyncio.gather(*map(self._push_pull.exchange, some))
                self._asked_seeds.update(seed for seed, yes in zip(some, answered, strict=True) if yes)
            await asyncio.sleep(backoff.next())

    def _seeds_to_ask(self) -> list[str]:
        me = self._swim.me
        seeds = [seed for seed in dict.fromkeys(self._seeds()) if seed != me.address]
        others = [view.member for view in self._swim.view() if view.member.node != me.node]
        if all(other.is_gone for other in others):
            self._asked_seeds.clear()
            return seeds
        known = {other.address for other in others} | self._asked_seeds
        return [seed for seed in seeds if seed not in known]

    # -- tasks and metrics

    def add_gauges(self, metrics: Metrics) -> None:
        counters = self._swim.counters
        metrics.add_gauge(
            "kvstore_gossip_packets", lambda: {"sent": counters.packets_sent, "received": counters.packets_received}
        )
        metrics.add_gauge(
            "kvstore_gossip_bytes", lambda: {"sent": counters.bytes_sent, "received": counters.bytes_received}
        )
        metrics.add_gauge("kvstore_gossip_refused", self.refused)
        metrics.add_gauge("kvstore_gossip_send_errors", lambda: dict(self._endpoint.errors))
        metrics.add_gauge("kvstore_gossip_members", self._member_counts)
        metrics.add_gauge("kvstore_gossip_health", lambda: {"score": self._swim.health})
        metrics.add_gauge("kvstore_gossip_events", self._event_counts)

    def refused(self) -> dict[str, float]:
        """Rejections by the authenticator and the core since startup, by reason."""
        counts: dict[str, float] = {str(reason): count for reason, count in self._refused.items()}
        for reason, count in self._swim.counters.refused.items():
            counts[reason] = counts.get(reason, 0) + count
        return counts

    def _member_counts(self) -> dict[str, float]:
        counts: dict[str, float] = {state.name.lower(): 0 for state in MemberState}
        for view in self._swim.view():
            counts[view.member.state.name.lower()] += 1
        return counts

    def _event_counts(self) -> dict[str, float]:
        counters = self._swim.counters
        return {
            "probes": counters.probes,
            "probes_failed": counters.probes_failed,
            "refutations": counters.refutations,
            "suspicions": self._changes[MemberState.SUSPECT],
            "deaths": self._changes[MemberState.DEAD],
            "leaves": self._changes[MemberState.LEFT],
            "push_pulls": self._push_pull.done,
            "push_pulls_failed": self._push_pull.failed,
        }
