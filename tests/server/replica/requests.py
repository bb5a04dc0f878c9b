"""Requests whose responses are collected in a list."""

import msgspec

from kvstore.operations import Get, Put, encode
from kvstore.server.replica.requests import Answer, ReadRequest, WriteRequest
from kvstore.server.state.command import DecodedWrite, Write
from kvstore.wire.stream import LINEARIZABLE


def write_request(
    answers: list[Answer], *, frame_id: int = 1, deadline_ms: int = 1_000, size: int = 100
) -> WriteRequest:
    operations = [Put(0, b"k", b"v")]
    write = Write(version=1, session=b"", low=0, issued_at=0, operations=msgspec.Raw(encode(operations)))
    return WriteRequest(
        frame_id=frame_id,
        reply=answers.append,
        deadline_ms=deadline_ms,
        write=DecodedWrite(write, list(operations)),
        operations=len(operations),
        cost=len(operations),
        bytes=size,
    )


def read_request(
    answers: list[Answer], *, frame_id: int = 1, deadline_ms: int = 1_000, max_staleness_ms: int = LINEARIZABLE
) -> ReadRequest:
    return ReadRequest(
        frame_id=frame_id,
        reply=answers.append,
        deadline_ms=deadline_ms,
        version=1,
        max_staleness_ms=max_staleness_ms,
        operations=[Get(0, b"k")],
    )
