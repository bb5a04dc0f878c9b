"""Checks docs/internals/protocol.md against the code, and tests a client written from that document alone.

The document's tables are parsed and compared with the structs and tables in kvstore.base. The small client below uses
the `msgpack` package and nothing from kvstore.
"""

import asyncio
import random
import re
from dataclasses import fields
from pathlib import Path
from typing import Any, Literal, get_origin

import aiohttp
import msgpack  # type: ignore[import-untyped]
import msgspec
import pytest

import kvstore.operations as ops
import kvstore.wire.stream as frames
from kvstore.base.errors import CODES
from kvstore.base.limits import STREAM_PROTOCOL, Limits
from kvstore.base.shards import ReplicaRole, Route
from kvstore.operations import two_phase
from kvstore.operations.etcd import NestedTxn
from kvstore.operations.traits import PUBLIC
from kvstore.server.api.stream.session import CloseCode
from kvstore.testing import LocalCluster
from tests.client.fake_cluster import Act, Cluster
from tests.client.fake_transport import serve

DOCUMENT = (Path(__file__).parents[2] / "docs" / "internals" / "protocol.md").read_text()


def section(title: str) -> str:
    """Return the text between that heading and the next."""
    found = re.search(rf"^##+ (?:\d\. )?{re.escape(title)}$(.*?)(?=^##|\Z)", DOCUMENT, re.MULTILINE | re.DOTALL)
    assert found is not None, title
    return found[1]


def rows(title: str) -> list[list[str]]:
    """Return the cells of the section's first table, without the header."""
    lines = [line for line in section(title).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]


# -- the document against the code

INTERNAL = {*ops.Mutation.__args__, *ops.ReadOperation.__args__} - PUBLIC
KINDS = {"int": int, "bytes": bytes, "str": str, "bool": bool, "nil": type(None), "map": dict}
DEFAULTS: dict[str, Any] = {"empty": b"", '""': "", "0": 0, "[]": (), "nil": None, "true": True, "false": False}
DEFAULTS['"key"'] = "key"


def check_fields(text: str, struct: type[msgspec.Struct]) -> None:
    """Check that `name: type = default, ...` matches the struct's fields in order, type and default."""
    reported = [re.fullmatch(r"(\w+): (.+?)(?: = (.+))?", part) for part in text.split(", ")]
    infos = msgspec.structs.fields(struct)
    assert [one[1] for one in reported if one is not None] == [info.name for info in infos]
    for one, info in zip(reported, infos, strict=True):
        assert one is not None
        if one[3] is None:
            assert info.required, f"{struct.__name__}.{info.name} has a default"
        else:
            default = DEFAULTS[one[3]] if one[3] in DEFAULTS else int(one[3])
            assert (() if info.default_factory is list else info.default) == default, f"{struct.__name__}.{info.name}"
        check_kind(one[2], info.type, f"{struct.__name__}.{info.name}")


def check_kind(reported: str, real: Any, where: str) -> None:
    if hasattr(real, "__metadata__"):
        real = real.__origin__
    names = {getattr(kind, "__name__", str(kind)) for kind in getattr(real, "__args__", (real,))}
    if get_origin(real) is Literal:
        names = {type(value).__name__ for value in real.__args__}
    for one in reported.split(" or "):
        if one in KINDS and one != "map":
            assert KINDS[one].__name__ in names, where
        elif one.startswith("["):
            array = real.__args__[0] if reported.endswith(" or nil") else real
            assert array is msgspec.Raw or array.__origin__ in (list, tuple), where


@pytest.mark.parametrize(
    ("title", "union"),
    [("Requests", frames.Request), ("Replies", frames.Reply), ("3. Operations", None), ("4. Results", ops.Result)],
)
def test_tags_and_fields(title: str, union: Any) -> None:
    structs = ops.Mutation.__args__ + ops.ReadOperation.__args__ if union is None else union.__args__
    real = {kind.__struct_config__.tag: kind for kind in structs if hasattr(kind, "__struct_config__")}
    real = {tag: kind for tag, kind in real.items() if kind not in INTERNAL and kind.__module__ != two_phase.__name__}
    table = rows(title.removeprefix("3. ").removeprefix("4. "))
    assert [int(row[0]) for row in table] == sorted(real)
    texts = {name: text for _, name, text, *_ in table}

    def spelled_out(name: str) -> str:
        """`as Scan, then more: int` stands for the fields of Scan, followed by others."""
        return re.sub(r"^as (\w+)(?:(,) then)?", lambda found: spelled_out(found[1]) + (found[2] or ""), texts[name])

    for tag, name, *_ in table:
        assert real[int(tag)].__name__ == name
        check_fields(spelled_out(name), real[int(tag)])


def test_transaction_elements() -> None:
    for tag, name, text in rows("Transactions"):
        assert getattr(ops, name).__struct_config__.tag == int(tag)
        check_fields(text, getattr(ops, name))


@pytest.mark.parametrize(
    ("word", "kinds"), [("reads", set(ops.ReadOperation.__args__) & PUBLIC - {NestedTxn}), ("internal", INTERNAL)]
)
def test_lists_of_tags(word: str, kinds: set[Any]) -> None:
    """A NestedTxn is a read only if no branch writes."""
    listed = re.search(rf"Tags ((?:\d+|to|and|[, ])+) are {word}", " ".join(section("Operations").split()))
    assert listed is not None
    spans = re.findall(r"(\d+)(?: to (\d+))?", listed[1])
    tags = [tag for first, last in spans for tag in range(int(first), int(last or first) + 1)]
    assert tags == sorted(kind.__struct_config__.tag for kind in kinds)


def test_items_and_routes() -> None:
    item = re.search(r"An \*\*item\*\* is `\[(.*?)\]`", DOCUMENT)
    assert item is not None
    check_fields(item[1], ops.Item)
    route = re.search(r"^`\[(id: int, keyspace.*?)\]`$", section("Routes"), re.MULTILINE | re.DOTALL)
    assert route is not None
    flat = route[1].replace("\n", " ").replace("[[node: str, address: str, role: int]]", "[replica]")
    check_fields(flat, Route)
    assert "`role` 1 is a voter, 2 a learner" in DOCUMENT
    assert [role.value for role in ReplicaRole] == [1, 2]


def test_codes() -> None:
    table = {
        int(code): (name, definite == "yes", retry, int(after), int(http))
        for code, name, definite, retry, after, http in rows("Codes")
    }
    assert table == {
        int(code): (code.name, row.definite, row.retry.value, row.retry_after_ms, row.http_status)
        for code, row in CODES.items()
    }


def test_limits_close_codes_and_the_protocol_number() -> None:
    _, *names = re.findall(r"`(\w+)`", section("Limits").partition(". ")[0])
    assert names == [one.name for one in fields(Limits)]
    assert f"`frame_operations_max` ({Limits().frame_operations_max:,})" in " ".join(section("Limits").split())
    assert {int(code) for code, _ in rows("Connection")} == {int(code) for code in CloseCode}
    assert f"Protocol number: **{STREAM_PROTOCOL}**" in DOCUMENT
    assert frames.LINEARIZABLE == -1


def test_the_example() -> None:
    block = re.search(r"```\n(.*?)```", section("An example, byte by byte"), re.DOTALL)
    assert block is not None
    messages: list[tuple[str, bytes]] = []
    for line in block[1].splitlines():
        if re.match(r"(client|node) ", line):
            messages.append((line.split()[0], bytes.fromhex(line.split(maxsplit=1)[1])))
        elif re.fullmatch(r" +([0-9a-f]{2} ?)+", line):
            messages[-1] = (messages[-1][0], messages[-1][1] + bytes.fromhex(line))
    session = bytes(range(16))
    put = msgspec.Raw(ops.encode([ops.Put(1, b"a", b"1")]))
    get = msgspec.Raw(ops.encode([ops.Get(0, b"a")]))
    hello, requests, replies = (data for _, data in messages)
    assert frames.encode([frames.Hello(1, "demo")]) == hello
    mutate = frames.Mutate(1, 2, 1, 5_000, session, 1, 1_001, put, keyspace=1)
    assert frames.decode_requests(requests) == [mutate, frames.Read(2, 2, 1, 5_000, -1, get, keyspace=1)]
    assert (
        frames.encode([frames.Results(1, 1_002, [7]), frames.Results(2, 1_002, [ops.Found(b"1", 7, 7, 1)])]) == replies
    )
    assert [type(one) for one in frames.decode_requests(requests)] == [frames.Mutate, frames.Read]
    assert [type(one) for one in frames.decode_replies(replies)] == [frames.Results, frames.Results]


def test_elements_may_be_added_at_the_end() -> None:
    later = msgpack.packb([[2, 7, 1_000, [None], 0, 0, "new"], [5, 8, 1_000, "new"]])
    assert [type(one) for one in frames.decode_replies(later)] == [frames.Results, frames.Pong]
    first = [2, 1, 2, 1, 5_000, b"", 0, 0, [[2, 0, b"a"]]]  # from a client that omits the keyspace
    reported = frames.decode_requests(msgpack.packb([first, [*first, 7], [*first, 7, False, b"", "new"]]))
    assert [one.keyspace for one in reported if isinstance(one, frames.Mutate)] == [0, 7, 7]
    assert frames.decode_replies(msgpack.packb([[2, 7, 1_000, [None]]])) == [frames.Results(7, 1_000, [None])]


# -- a client written from the document alone

MUTATE, READ, GET_ROUTES, PING = 2, 3, 4, 5
RESULTS, REFUSED, ROUTES, PONG = 2, 3, 4, 5
PUT, DELETE, CAS, GET, BATCH, DELETE_RANGE, SCAN = range(1, 8)


class TinyClient:
    """Sends one request at a time, follows the shard's leader, and resends lost requests."""

    def __init__(self, http: aiohttp.ClientSession, address: str) -> None:
        self.http = http
        self.address = address
        self.socket: aiohttp.ClientWebSocketResponse | None = None
        self.session = random.Random(1).randbytes(16)
        self.last_id = 0
        self.seq = 0
        self.stamp = 0
        self.route: list[Any] | None = None
        self.retries = 0

    async def exchange(self, frame: list[Any]) -> list[Any]:
        """Send a frame and return its reply. Raises ConnectionError."""
        if self.socket is None or self.socket.closed:
            self.socket = await self.http.ws_connect(f"ws://{self.address}/v1/stream")
            await self.socket.send_bytes(msgpack.packb([[1, 1, "tiny"]]))
            ((tag, protocol, _, _, stamp, *_),) = await self.receive()
            assert (tag, protocol) == (1, 1)
            self.stamp = self.stamp or stamp
        self.last_id += 1
        frame[1] = self.last_id
        await self.socket.send_bytes(msgpack.packb([frame]))
        while True:
            for reply in await self.receive():
                if reply[1] == self.last_id:
                    return reply

    async def receive(self) -> list[list[Any]]:
        assert self.socket is not None
        message = await self.socket.receive()
        if message.type is not aiohttp.WSMsgType.BINARY:
            self.socket = None
            raise ConnectionError
        decoded: list[list[Any]] = msgpack.unpackb(message.data)
        return decoded

    async def ask(self, tag: int, operations: list[Any]) -> list[Any]:
        """Return the operations' results. Follows NOT_LEADER and STALE_ROUTE, and retries after a lost connection."""
        issued_at: int | None = None
        while True:
            try:
                if self.route is None:
                    routes = await self.exchange([GET_ROUTES, 0])
                    assert (routes[0], routes[3]) == (ROUTES, {"default": 1})
                    await self.go(routes[4][0])
                    assert self.route is not None
                if issued_at is None:
                    issued_at = self.stamp
                head = [tag, 0, self.route[0], self.route[4], 5_000]
                rest = [self.session, self.seq, issued_at] if tag == MUTATE else [-1]
                reply = await self.exchange([*head, *rest, operations])
            except ConnectionError:
                self.retries += 1
                continue
            if reply[0] == RESULTS:
                self.stamp = reply[2]
                results: list[Any] = reply[3]
                return results
            assert reply[0] == REFUSED
            assert reply[3] in (5, 6)
            await self.go(reply[7][0])

    async def go(self, route: list[Any]) -> None:
        """Switch to the leader named in the route. While the node knows none, wait and ask it again."""
        self.route = route
        if route[8] is None:
            await asyncio.sleep(0.02)
        elif route[8] != self.address:
            self.address = route[8]
            if self.socket is not None:
                await self.socket.close()

    async def mutate(self, operation: list[Any]) -> Any:
        self.seq += 1
        operation.insert(1, self.seq)
        return (await self.ask(MUTATE, [operation]))[0]

    async def read(self, operation: list[Any]) -> Any:
        operation.insert(1, 0)
        return (await self.ask(READ, [operation]))[0]


async def test_a_client_from_the_document_alone() -> None:
    """Runs against the fake cluster, which can drop responses on demand."""
    cluster = Cluster(2)
    async with serve(cluster) as addresses, aiohttp.ClientSession() as http:
        kv = TinyClient(http, addresses[1])
        assert await kv.read([GET, b"a"]) is None
        assert await kv.mutate([PUT, b"a", b"1"]) == 1
        assert await kv.read([GET, b"a"]) == [1, b"1", 1, 1, 1]
        assert await kv.mutate([CAS, b"a", b"2", 1, None]) == 2
        assert await kv.mutate([CAS, b"a", b"3", None, b"1"]) == [3, 0, [1, b"2", 2, 1, 2]]
        assert await kv.mutate([CAS, b"b", b"3", 0]) == 3
        inner = [[PUT, 0, b"c", b"4"], [GET, 0, b"a"], [DELETE, 0, b"zz"]]
        assert await kv.mutate([BATCH, inner]) == [4, 4, [4, [1, b"2", 2, 1, 2], 0]]
        page = await kv.read([SCAN, b"", b"", 2])
        assert page == [2, [[b"a", b"2", 2, 1, 2], [b"b", b"3", 3, 3, 1]], b"b\x00", 4]
        page = await kv.read([SCAN, b"", b"c", 9, 1_000, True])
        assert [item[0] for item in page[1]] == [b"b", b"a"]
        assert page[2] is None
        assert await kv.mutate([DELETE, b"a"]) == 5
        assert await kv.mutate([DELETE_RANGE, b"", b"", 1]) == [5, 1, 6, b"b\x00"]
        cluster.lead(2, "n2")
        assert await kv.mutate([PUT, b"a", b"5"]) == 7
        cluster.then(Act.DROP_AFTER, Act.DROP_BEFORE)
        assert await kv.mutate([PUT, b"a", b"6"]) == 8
        assert kv.retries == 2
        assert (await kv.exchange([PING, 0]))[0] == PONG
        assert len(cluster.log()) == len({(session, seq) for session, seq, _ in cluster.log()}) == 9


async def test_the_same_client_on_real_nodes() -> None:
    async with LocalCluster(nodes=2) as cluster, aiohttp.ClientSession() as http:
        leader = await cluster.leader()
        follower = "n1" if leader == "n2" else "n2"
        kv = TinyClient(http, cluster.address(follower))
        first = await kv.mutate([PUT, b"a", b"1"])
        assert await kv.read([GET, b"a"]) == [1, b"1", first, first, 1]
        assert kv.address == cluster.address(leader)
        assert await kv.mutate([CAS, b"a", b"2", 77, None]) == [3, 0, [1, b"1", first, first, 1]]
        inner = [[PUT, 0, b"b", b"2"], [GET, 0, b"a"], [DELETE, 0, b"zz"]]
        assert await kv.mutate([BATCH, inner]) == [4, first + 1, [first + 1, [1, b"1", first, first, 1], 0]]
        page = await kv.read([SCAN, b"", b"", 1])
        assert [item[0] for item in page[1]] == [b"a"]
        assert [item[0] for item in (await kv.read([SCAN, page[2], b""]))[1]] == [b"b"]
        assert (await kv.mutate([DELETE_RANGE, b"", b""]))[1] == 2
        # A reused sequence number returns the result of its first execution, whatever the new operation is.
        kv.seq -= 1
        assert (await kv.mutate([PUT, b"a", b"9"]))[0] == 5
        assert await kv.read([GET, b"a"]) is None
