"""Damages the state files of an in-process cluster, and waits for the repair."""

import json
import mmap
import os
import re
import urllib.error
import urllib.request

import msgspec

from kvstore.testing.polling import eventually
from tests.cli.conftest import on_loop

SETTINGS = {"flush_interval_ms": 3_600_000}  # no flush moves a page while a test edits the file
PAGE = mmap.PAGESIZE
FLAGS_AT, LOWER_AT, UPPER_AT, HEADER_BYTES, LEAF = 10, 12, 14, 16, 2  # of an LMDB page


def marker():
    """A value that occurs nowhere else in a file."""
    return os.urandom(12).hex().encode()


def in_record(keyspace):
    """The name as its record's value holds it. The key is in the inventory too, whose damage restarts the node."""
    return msgspec.msgpack.encode(keyspace)


def flip(directory, text):
    """Flip a bit in every copy of the text in the directory's state file."""
    with (directory / "state" / "data.mdb").open("r+b") as file:
        places = [found.end() - 1 for found in re.finditer(re.escape(text), file.read())]
        assert places, f"{text!r} is not in the file"
        for place in places:
            os.pwrite(file.fileno(), bytes([text[-1] ^ 1]), place)


def leaves_with(data, pattern):
    """The offsets of the leaf pages with a match in a record. The unused part of any page may hold stale memory."""
    starts = set()
    for found in re.finditer(pattern, data, re.DOTALL):
        start = found.start() // PAGE * PAGE
        upper = int.from_bytes(data[start + UPPER_AT : start + HEADER_BYTES], "little")
        if data[start + FLAGS_AT] == LEAF and found.start() >= start + upper:
            starts.add(start)
    assert starts, f"{pattern!r} is in no leaf page"
    return sorted(starts)


def damage_pages(directory, text, change):
    """Apply `change` to every leaf page of the state file that holds the text."""
    with (directory / "state" / "data.mdb").open("r+b") as file:
        data = file.read()
        for start in leaves_with(data, re.escape(text)):
            os.pwrite(file.fileno(), change(data[start : start + PAGE]), start)


def zeroed(page):
    return bytes(len(page))


def emptied(page):
    """The header counts only the first record, so LMDB skips the others without an error."""
    return page[:LOWER_AT] + (HEADER_BYTES + 2).to_bytes(2, "little") + page[LOWER_AT + 2 :]


async def is_flushed(local, shard):
    """Whether every replica of the shard has flushed all that is committed. Asks the others to."""
    replicas = [(node, node.multiraft.core.replicas.get(shard)) for node in local.nodes.values()]
    commit = max(replica.raw.commit for _, replica in replicas if replica)
    behind = False
    for node, replica in replicas:
        store = node.multiraft.environment.state_store
        if replica and (store.flushing or shard not in store.shards() or store.shards()[shard].applied_index < commit):
            node.multiraft.environment.flush_wanted = behind = True
    return not behind


def flush(cluster, shard):
    eventually(lambda: on_loop(cluster, lambda local: is_flushed(local, shard)))


class Damage:
    """A flipped bit in one replica. Leaving the block checks that it was rebuilt, and that no node failed."""

    def __init__(self, cluster, name, shard, text):
        flush(cluster, shard)
        self._cluster, self._name, self._shard = cluster, name, shard
        self._damaged = cluster.nodes[name].multiraft.core.replicas[shard]
        flip(cluster.folder / name, text)

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        if kind is None:
            eventually(self._is_rebuilt, seconds=20, what=f"shard {self._shard} is rebuilt on {self._name}")
            assert not any(node.fatal.done() for node in self._cluster.nodes.values())

    def _is_rebuilt(self):
        replica = self._cluster.nodes[self._name].multiraft.core.replicas.get(self._shard)
        if replica is None or replica is self._damaged:
            return False
        return replica.state is not None and not (replica.failed or replica.installing or replica.healing.damaged)


def rest(cluster, name, method, path, body=None, **headers):
    """The body of a successful response."""
    if isinstance(body, dict):
        body, headers = json.dumps(body).encode(), {"Content-Type": "application/json", **headers}
    headers = {header.replace("_", "-"): value for header, value in headers.items()}
    request = urllib.request.Request(f"http://{cluster.address(name)}/v1/{path}", body, headers, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return response.read()
    except urllib.error.HTTPError as error:
        error.add_note(error.fp.peek().decode(errors="replace"))
        raise


def shard_of(cluster, keyspace):
    def listed():
        return [row["id"] for row in json.loads(rest(cluster, "n1", "GET", "shards")) if row["keyspace"] == keyspace]

    (shard,) = eventually(listed)
    return shard


def follower(cluster, shard):
    return min(cluster.nodes.keys() - {cluster.leader(shard)})


def new_keyspace(cluster):
    """Its name and its shard."""
    name = "k" + marker().decode()
    rest(cluster, "n1", "PUT", f"keyspaces/{name}", {})
    return name, shard_of(cluster, name)
