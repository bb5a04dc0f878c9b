"""Repeats one gRPC request with h2load, which costs far less CPU per call than a Python client.

Invariant: h2load counts a gRPC error as a success, because its HTTP status is 200. An error has no message, so a round
           fails unless a full response arrived for each request that it counts.
"""

import re
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.grpc_client import GrpcError, connect
from benchmarks.load import WARMUP_SECONDS, Sample, cpu_seconds, percentile
from benchmarks.processes import output_of

PACKAGE = "nghttp2-client"  # in Debian and Ubuntu
PREFIX_BYTES = 5  # of a gRPC message
SECONDS_MAX = 30.0  # of a round that a stall prolongs


class Load(NamedTuple):
    method: str
    request: bytes
    connections: int = 1
    streams: int = 1  # outstanding requests per connection


class Round(NamedTuple):
    sample: Sample
    answered: int  # up to one more request per stream was outstanding at the end
    before: bytes  # the responses to the same request just before and after the round, for the caller to check
    after: bytes


def installed() -> bool:
    return shutil.which("h2load") is not None


async def measure(address: str, load: Load, seconds: float, pids: Sequence[int] = ()) -> Round:
    """Warm up, then run a closed loop. Raises GrpcError if calls fail."""
    await _run(address, load, min(WARMUP_SECONDS, seconds))
    before = await _call(address, load)
    while True:
        cpu = cpu_seconds(pids)
        latencies, received = await _run(address, load, seconds)
        cpu = cpu_seconds(pids) - cpu
        if latencies:
            break
        if (seconds := 2 * seconds) > SECONDS_MAX:
            raise GrpcError(f"{address} answered no request")
    after = await _call(address, load)
    count = len(latencies)
    least, most = sorted(PREFIX_BYTES + len(response) for response in (before, after))  # revisions grow longer
    if not count * least <= received <= (count + load.connections * load.streams) * most:
        raise GrpcError(f"{count} responses of {least} bytes were counted, but {received} bytes arrived")
    sample = Sample(count / seconds, percentile(latencies, 50), percentile(latencies, 99), cpu / count * 1e6)
    return Round(sample, count, before, after)


async def _call(address: str, load: Load) -> bytes:
    async with connect(address) as connection:
        return await connection.call(load.method, load.request)


async def _run(address: str, load: Load, seconds: float) -> tuple[list[float], int]:
    """The latency of each answered request in ms, and the bytes of all response bodies."""
    with tempfile.TemporaryDirectory(prefix="kvstore-h2load-") as folder:
        body, log = Path(folder, "body"), Path(folder, "log")
        body.write_bytes(len(load.request).to_bytes(PREFIX_BYTES) + load.request)  # noqa: ASYNC240
        output = await output_of(
            *("h2load", f"--clients={load.connections}", f"--max-concurrent-streams={load.streams}"),
            *(f"--duration={round(seconds * 1_000)}ms", f"--data={body}", f"--log-file={log}"),
            *("--header=content-type: application/grpc", "--header=te: trailers", f"http://{address}{load.method}"),
        )
        rows = [line.split() for line in log.read_text().splitlines()]  # noqa: ASYNC240 (start, status, µs)
    found = re.search(r" 0 failed, 0 errored, 0 timeout$.* \((\d+)\) data$", output, re.DOTALL | re.MULTILINE)
    if not found or any(row[1] != "200" for row in rows):
        raise GrpcError(f"requests failed: {output[-600:]}")
    return [int(row[2]) / 1_000 for row in rows], int(found[1])
