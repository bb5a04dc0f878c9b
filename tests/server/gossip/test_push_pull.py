"""Full states are exchanged only with members, and within limits. A faulty peer only loses its connection.

The peer is a raw WebSocket that completes a real handshake.
"""

import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import aiohttp
import msgspec
import pytest
from aiohttp import web

from kvstore.server.gossip import push_pull
from kvstore.server.gossip.member import Member, MemberState
from kvstore.server.gossip.push_pull import FULL_STATE_VERSION, PIGGYBACK_ITEMS_MAX, SERVED_MAX, FullState
from kvstore.server.transport.dial import PATHS, Dialed, dial
from kvstore.server.transport.frames import PART_BYTES_MAX, cut
from kvstore.server.transport.hello import Fault, Identity, Purpose, encode_greeting
from kvstore.server.transport.protocol import PeerHello
from kvstore.testing.polling import until
from tests.server.gossip.rig import CLUSTER, IDS, Node, stop_all, with_settings
from tests.server.transport.rig import FAST as TRANSPORT

pytestmark = pytest.mark.usefixtures("nothing_left_behind")

PEER = Member(IDS["n2"], "n2", "127.0.0.1:9", 1_000_000)
IDENTITY = Identity(cluster=CLUSTER, node=PEER.node, name=PEER.name, boot="b", address=PEER.address)


@asynccontextmanager
async def serving(**options: object) -> AsyncIterator[Node]:
    node = Node("n1", **options)  # type: ignore[arg-type]
    await node.start()
    try:
        yield node
    finally:
        await node.stop()


@asynccontextmanager
async def dialed(node: Node, identity: Identity = IDENTITY) -> AsyncIterator[Dialed]:
    async with dial(
        node.address, node="", purpose=Purpose.GOSSIP, identity=identity, secrets=(), settings=TRANSPORT
    ) as one:
        yield one


@contextmanager
def silent() -> Iterator[str]:
    """Yield an address that acts like a paused process: the kernel accepts connections, but no hello follows."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def fault_of_close(websocket: aiohttp.ClientWebSocketResponse) -> Fault:
    while (message := await websocket.receive(timeout=10)).type is aiohttp.WSMsgType.BINARY:
        pass
    assert message.type is aiohttp.WSMsgType.CLOSE
    return Fault(message.data)


async def test_members_numbers_and_payload_go_both_ways() -> None:
    once = with_settings(push_pull_seconds=60.0)
    one, two = (Node(name, secrets=(b"s" * 32,), settings=once) for name in ("n1", "n2"))
    for node in (one, two):
        node.endpoint.cut = True  # only TCP
        await node.start()
    one.driver._swim.pull_state([Member(IDS["n3"], "n3", "127.0.0.1:9", 5)], one.driver.now())
    one.parcels.held.update(f"a{number}" for number in range(20))
    two.parcels.held.add("b")
    assert await one.driver._push_pull.exchange(two.address, node=two.id)
    assert len(one.parcels.held) == 21
    await until(lambda: two.parcels.held == one.parcels.held)  # the listener merges the last message asynchronously
    assert set(two.states()) == set(one.states()) == {"n1", "n2", "n3"}
    assert {node.hex() for node, *_ in two.driver._authenticator.seen()} >= {one.id, two.id}
    await stop_all(one, two)


async def test_a_state_of_many_parts_is_carried() -> None:
    one, two = Node("n1"), Node("n2")
    for node in (one, two):
        node.endpoint.cut = True
        await node.start()
    labels = {f"label{number}": "x" * 40 for number in range(8)}
    many = [Member(f"{number:032x}", f"m{number}", "127.0.0.1:9", 1, labels=labels) for number in range(1, 1_500)]
    one.driver._swim.pull_state(many, one.driver.now())
    assert len(msgspec.msgpack.encode(one.driver.tell())) > 2 * PART_BYTES_MAX
    assert await one.driver._push_pull.exchange(two.address)
    assert len(two.driver.members()) == len(many) + 2
    await stop_all(one, two)


async def test_a_probe_over_tcp_identifies_the_peer() -> None:
    one, two = Node("n1"), Node("n2")
    for node in (one, two):
        await node.start()
    ask = one.driver._push_pull.answers
    assert await ask(two.address, node=two.id, seconds_max=5)
    assert not await ask(two.address, node=IDS["n3"], seconds_max=5)  # a different node has that address
    await two.stop()
    assert not await ask(two.address, node=two.id, seconds_max=5)
    await one.stop()


async def test_a_probe_of_a_stopped_process_ends_in_time() -> None:
    async with serving() as one:
        began = one.driver.now()
        with silent() as address:
            assert not await one.driver._push_pull.answers(address, node=IDS["n2"], seconds_max=0.2)
        assert one.driver.now() - began < 2


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\xc1",
        b"nonsense",
        msgspec.msgpack.encode([FULL_STATE_VERSION]),
        msgspec.msgpack.encode([FULL_STATE_VERSION, [["not a member"]]]),
        msgspec.msgpack.encode([FULL_STATE_VERSION, [], [[b"short", 1, 1]]]),
        msgspec.msgpack.encode([FULL_STATE_VERSION, [], [[bytes(16), -1, 1]]]),
        msgspec.msgpack.encode([FULL_STATE_VERSION, [], [], bytes(10_000)]),
        msgspec.msgpack.encode([FULL_STATE_VERSION, [[]] * 20_000]),
        b"\x91" * 10_000,
    ],
)
async def test_malformed_state_is_refused_by_name_and_changes_nothing(message: bytes) -> None:
    async with serving() as one, dialed(one) as other:
        await other.websocket.send_bytes(message)
        assert await fault_of_close(other.websocket) is Fault.MALFORMED
        assert list(one.states()) == ["n1"]


async def test_another_version_and_what_is_not_payload_are_refused_by_name() -> None:
    async with serving() as one:
        async with dialed(one) as other:
            await other.websocket.send_bytes(msgspec.msgpack.encode(FullState(FULL_STATE_VERSION + 1, [])))
            assert await fault_of_close(other.websocket) is Fault.PROTOCOL_MISMATCH
        for piggyback in (b"\xc1\x05x", b"nonsense", msgspec.msgpack.encode([1] * (PIGGYBACK_ITEMS_MAX + 1))):
            async with dialed(one) as other:
                await other.websocket.send_bytes(msgspec.msgpack.encode(FullState(FULL_STATE_VERSION, [])))
                for part in cut(piggyback):
                    await other.websocket.send_bytes(part)
                assert await fault_of_close(other.websocket) is Fault.MALFORMED


async def test_an_exchange_cut_at_any_point_leaves_no_partial_state() -> None:
    encoded = msgspec.msgpack.encode(FullState(FULL_STATE_VERSION, [PEER]))
    async with serving() as one:
        for messages in ([], [encoded[:5]], [encoded]):
            async with dialed(one) as other:
                for message in messages:
                    await other.websocket.send_bytes(message)
        await until(lambda: not one.driver._push_pull._served)
        assert one.state("n2") in (None, MemberState.ALIVE)


async def test_a_peer_that_stalls_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(push_pull, "EXCHANGE_SECONDS_MAX", 0.2)
    async with serving() as one:
        async with dialed(one) as other:
            assert await fault_of_close(other.websocket) is Fault.TOO_SLOW
        await until(lambda: not one.driver._push_pull._served)


async def test_a_listener_that_stalls_ends_the_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(push_pull, "EXCHANGE_SECONDS_MAX", 0.2)
    async with serving() as one:
        with silent() as address:
            assert not await one.driver._push_pull.exchange(address)
        assert one.driver._push_pull.failed == 1


async def test_those_served_at_once_are_bounded() -> None:
    async with serving() as one, aiohttp.ClientSession() as http:
        url = f"http://{one.address}{PATHS[Purpose.GOSSIP]}"
        held = [await http.ws_connect(url) for _ in range(SERVED_MAX)]
        async with http.get(url) as response:
            assert response.status == 503
        for websocket in held:
            await websocket.close()
        await until(lambda: not one.driver._push_pull._served)
        async with dialed(one):
            pass


async def test_exchanges_at_once_are_bounded_and_keep_no_probe_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(push_pull, "EXCHANGES_MAX", 1)
    encoded = msgspec.msgpack.encode(FullState(FULL_STATE_VERSION, []))
    async with serving() as one:
        two = Node("n3")
        await two.start()
        async with dialed(one) as first:
            await first.websocket.send_bytes(encoded)
            await first.websocket.receive_bytes()  # this exchange now holds the slot, and stalls
            async with dialed(one) as second:
                await second.websocket.send_bytes(encoded)
                assert await fault_of_close(second.websocket) is Fault.BUSY
            assert not await two.driver._push_pull.exchange(one.address)
            assert await two.driver._push_pull.answers(one.address, node=one.id, seconds_max=5)
        await until(lambda: not one.driver._push_pull._served)
        assert await two.driver._push_pull.exchange(one.address)
        await two.stop()


async def test_nothing_is_sent_to_an_unauthenticated_peer() -> None:
    async with serving(secrets=(b"s" * 32,)) as one, aiohttp.ClientSession() as http:
        async with http.ws_connect(f"http://{one.address}{PATHS[Purpose.GOSSIP]}") as websocket:
            hello = PeerHello(cluster=CLUSTER, node=PEER.node, to_node="", name="n2", boot="b", protocol=1)
            await websocket.send_bytes(encode_greeting(hello, Purpose.GOSSIP, bytes(32)))
            await websocket.receive_bytes()  # its greeting
            await websocket.send_bytes(bytes(32))  # no proof
            await websocket.send_bytes(msgspec.msgpack.encode(FullState(FULL_STATE_VERSION, [PEER])))
            assert await fault_of_close(websocket) is Fault.SECRET_MISMATCH
        assert list(one.states()) == ["n1"]


async def test_before_the_start_and_behind_the_end_it_is_not_served() -> None:
    one = Node("n1")
    app = web.Application()
    app.add_routes(one.driver.routes())
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.SockSite(runner, one.listener).start()
    async with aiohttp.ClientSession() as http:
        url = f"http://{one.address}{PATHS[Purpose.GOSSIP]}"
        async with http.get(url) as response:
            assert response.status == 503
        one.driver.start()
        async with dialed(one) as other:
            await one.driver.close()
            assert (await other.websocket.receive()).type is not aiohttp.WSMsgType.BINARY
        async with http.get(url) as response:
            assert response.status == 503
    await runner.cleanup()
    one.listener.close()
