"""Saves a snapshot through the etcd API."""

import contextlib
import hashlib


@contextlib.contextmanager
def started(client):
    """A snapshot whose first message has arrived."""
    with client.stream("Snapshot") as stream:
        stream.send()
        yield stream.receive(), stream


def finish(first, stream):
    messages = [first, *iter(stream.receive, None)]
    data = b"".join(one.blob for one in messages)
    assert hashlib.sha256(data[:-32]).digest() == messages[-1].blob
    assert first.remaining_bytes == len(data) - len(first.blob) - 32
    return data


def save(client):
    with started(client) as (first, stream):
        return finish(first, stream)
