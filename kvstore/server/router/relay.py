"""Forwards stream frames for clients that cannot reach a shard's leader themselves.

Invariant: a frame is forwarded once, with the client's session, sequence numbers and timestamp. Only the client
           retries, so exactly-once execution does not depend on the path.
Invariant: only a client's frame is sent on with `forward` still set, so a frame takes at most two hops.
Invariant: a refusal made here is definite only if the frame never left this node.
"""

import asyncio

import msgspec

from kvstore.base.errors import Code, KVError, Unavailable
from kvstore.base.limits import KIB, Limits
from kvstore.operations.codec import first_traits
from kvstore.server.replica.backlog import lane_of
from kvstore.server.replica.requests import ReplyTo, refusal
from kvstore.server.resources.pool import Hold, Pool
from kvstore.server.router.forward import Forwarder, while_moving
from kvstore.server.router.shard_map import ShardMap
from kvstore.wire.stream import FRAME_ENVELOPE_BYTES, Mutate, Poll, Read, Refused, Results

FRAME_BYTES = 6 * KIB  # charged for a frame's task and timers
LEADER_CHECK_SECONDS = 0.05
ATTEMPT_MS_MAX = 2_000  # leaves the client time to try another node if this one is cut off from the leader


class Relay:
    def __init__(self, shard_map: ShardMap, forwarder: Forwarder, limits: Limits, pool: Pool) -> None:
        self._map = shard_map
        self._forwarder = forwarder
        self._limits = limits
        self._pool = pool

    def send(self, address: str, frame: Mutate | Read, reply: ReplyTo, via: str | None = None) -> None:
        """Calls `reply` once, unless this node stops first. `via`: a node that is to pass the frame on to `address`."""
        size = len(frame.operations) + len(frame.principal.encode()) + FRAME_ENVELOPE_BYTES
        route, lane = self._map.get(frame.shard), lane_of(first_traits(frame.operations), 1, size)
        if size > self._limits.request_bytes_max:  # the leader would close a connection that other clients share
            reply(refusal(frame.id, Code.TOO_LARGE, "the frame is too large to forward"))
        elif (hold := self._pool.take(route and route.keyspace, FRAME_BYTES + 2 * size, lane)) is None:
            reply(refusal(frame.id, Code.OVERLOADED, "too many requests are being forwarded"))
        else:
            self._forwarder.tasks.spawn(self._relay(address, via, frame, reply, hold))

    async def _relay(self, address: str, via: str | None, frame: Mutate | Read, reply: ReplyTo, hold: Hold) -> None:
        try:
            answer = await self._ask(address, via, frame)
        except Unavailable as error:
            self._map.forget_leader(frame.shard, via or address)
            answer = self._redirect(frame, error.message, definite=True)
        except TimeoutError:
            answer = self._redirect(frame, "the leader changed while the request was forwarded", definite=False)
        except KVError as error:
            answer = refusal(frame.id, error.code, error.message, definite=error.definite)
        finally:
            hold.release()
        if isinstance(answer, Refused) and answer.code == Code.TIMEOUT:  # makes the client try other nodes, too
            answer = self._redirect(frame, f"the leader at {address} did not answer", definite=answer.definite)
        answer.id = frame.id
        reply(answer)

    async def _ask(self, address: str, via: str | None, frame: Mutate | Read) -> Results | Refused:
        """Raises TimeoutError as soon as another node leads: a paused leader keeps its connections open."""
        loop = asyncio.get_running_loop()
        repeatable = isinstance(frame, Read) or bool(frame.session)
        most = int(ATTEMPT_MS_MAX * self._forwarder.timeout_scale) if repeatable else self._limits.deadline_ms_max
        timeout_ms = max(1, min(frame.timeout_ms, most + (frame.wait_ms if isinstance(frame, Poll) else 0)))
        hop = msgspec.structs.replace(frame, forward=via is not None, timeout_ms=timeout_ms)
        timer: asyncio.TimerHandle

        def check_leader() -> None:
            nonlocal timer
            route = self._map.get(frame.shard)
            if route is not None and route.address not in (None, address):
                wait.reschedule(loop.time())
            else:
                timer = loop.call_later(LEADER_CHECK_SECONDS, check_leader)

        async with asyncio.timeout(None) as wait:
            timer = loop.call_later(LEADER_CHECK_SECONDS, check_leader)
            try:
                with while_moving(min(frame.timeout_ms, self._limits.deadline_ms_max) / 1_000):
                    answer = await self._forwarder.ask(via or address, hop)
            finally:
                timer.cancel()
        if isinstance(answer, Refused):
            self._map.learn(answer.routes)
        return answer

    def _redirect(self, frame: Mutate | Read, message: str, *, definite: bool) -> Refused:
        route = self._map.get(frame.shard)
        return refusal(frame.id, Code.NOT_LEADER, message, definite=definite, routes=() if route is None else (route,))
