"""The native load generators: h2load for gRPC, redis-benchmark for Redis, wrk for HTTP/1.1; how to call and read them.

Invariant: a generator runs for a bounded time and is killed if it does not end by itself soon after.
"""

from __future__ import annotations

import asyncio
import json
import re
import resource
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvstore.cli.benchmark.histogram import Histogram
from kvstore.system.child_process import tie_to_parent

GRACE_SECONDS = 20.0  # beyond what it was asked to run
WRK_CONNECTIONS = 64


class GeneratorError(Exception):
    """It is broken, or it told what nobody here understands."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Told:
    """What a generator told. Latencies: ms."""

    operations: int
    seconds: float
    errors: int
    p50: float
    p99: float
    p999: float
    data_bytes: int = 0  # of all response bodies; only h2load reports it


def installed(name: str) -> bool:
    return shutil.which(name) is not None


def children_cpu() -> float:
    """Seconds of all children that have ended; the difference is that of the generator between two looks."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


async def run(command: Sequence[str], *, seconds: float) -> str:
    """Its output. Raises GeneratorError."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        preexec_fn=tie_to_parent(),
    )
    try:
        async with asyncio.timeout(seconds + GRACE_SECONDS):
            output, _ = await process.communicate()
    except TimeoutError:
        raise GeneratorError(f"{command[0]} did not end") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    text = output.decode(errors="replace")
    if process.returncode != 0:
        raise GeneratorError(f"{command[0]} ended with {process.returncode}: {text[-300:]}")
    return text


def percentiles(histogram: Histogram) -> tuple[float, float, float]:
    """p50, p99, p99.9 in ms."""
    return histogram.percentile(50) / 1e6, histogram.percentile(99) / 1e6, histogram.percentile(99.9) / 1e6


# -- h2load


async def h2load(
    address: str, method: str, message: bytes, *, connections: int, streams: int, seconds: float, folder: Path
) -> Told:
    """One gRPC message, again and again, `streams` under way on each connection."""
    body, log = folder / "h2load.body", folder / "h2load.log"
    body.write_bytes(message)
    log.unlink(missing_ok=True)
    command = (
        *("h2load", "-t", "1", "-c", str(connections), "-m", str(streams), "-D", f"{round(seconds * 1_000)}ms"),
        *("-d", str(body), "-H", "content-type: application/grpc", "-H", "te: trailers"),
        *(f"--log-file={log}", f"http://{address}{method}"),
    )
    output = await run(command, seconds=seconds)
    return read_h2load(output, log.read_text(), seconds=seconds)


def read_h2load(output: str, log: str, *, seconds: float) -> Told:
    """The log has a line a request: begin (us), HTTP status, duration (us)."""
    found = re.search(r"(\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", output)
    if found is None:
        raise GeneratorError(f"unexpected h2load output: {output[-300:]}")
    succeeded, *bad = (int(number) for number in found.groups())
    latencies = Histogram()
    latencies.record_all(int(line.rsplit("\t", 1)[1]) * 1_000 for line in log.splitlines())
    p50, p99, p999 = percentiles(latencies)
    size = int(data[1]) if (data := re.search(r"\((\d+)\) data", output)) else 0
    return Told(operations=succeeded, seconds=seconds, errors=sum(bad), p50=p50, p99=p99, p999=p999, data_bytes=size)


# -- redis-benchmark


async def redis_benchmark(
    port: int, test: str, *, connections: int, pipeline: int, requests: int, keys: int, value_bytes: int, seconds: float
) -> Told:
    """`requests` SETs or GETs of keys drawn at random."""
    command = (
        *("redis-benchmark", "-h", "127.0.0.1", "-p", str(port), "-t", test, "-n", str(requests), "-r", str(keys)),
        *("-c", str(connections), "-P", str(pipeline), "-d", str(value_bytes), "--precision", "3"),
    )
    return read_redis_benchmark(await run(command, seconds=seconds))


def read_redis_benchmark(output: str) -> Told:
    done = re.search(r"(\d+) requests completed in ([\d.]+) seconds", output)
    points = [(float(share), float(ms)) for share, ms in re.findall(r"([\d.]+)% <= ([\d.]+) milliseconds", output)]
    if done is None or not points:
        raise GeneratorError(f"unexpected redis-benchmark output: {output[-300:]}")

    def percentile(percent: float) -> float:
        return next((ms for share, ms in points if share >= percent), points[-1][1])

    return Told(
        operations=int(done[1]),
        seconds=float(done[2]),
        errors=0,
        p50=percentile(50),
        p99=percentile(99),
        p999=percentile(99.9),
    )


# -- wrk

WRK_SCRIPT = """\
local DIGITS = 'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/'
function base64(text)
  local out = {}
  for at = 1, #text, 3 do
    local a, b, c = text:byte(at, at + 2)
    local bits = a * 65536 + (b or 0) * 256 + (c or 0)
    for place = 0, 3 do
      local digit = math.floor(bits / 64 ^ (3 - place)) % 64 + 1
      local padding = (place == 2 and not b) or (place == 3 and not c)
      out[#out + 1] = padding and '=' or DIGITS:sub(digit, digit)
    end
  end
  return table.concat(out)
end
local requests, at = {}, 0
function init()
  math.randomseed(1)
  for number = 1, 1000 do
    requests[number] = make(string.format("key:%012d", math.random(0, KEYS - 1)))
  end
end
function request()
  at = at % 1000 + 1
  return requests[at]
end
function done(summary, latency)
  local errors = summary.errors
  io.write(string.format('{"requests": %d, "microseconds": %d, "errors": %d, "p50": %d, "p99": %d, "p999": %d}\\n',
    summary.requests, summary.duration, errors.connect + errors.read + errors.write + errors.status + errors.timeout,
    latency:percentile(50), latency:percentile(99), latency:percentile(99.9)))
end
"""


async def wrk(address: str, make: str, *, keys: int, seconds: float, folder: Path) -> Told:
    """`make`: the body of a Lua function that makes a request of `key`."""
    script = folder / "wrk.lua"
    script.write_text(f"local KEYS = {keys}\nfunction make(key)\n  {make}\nend\n{WRK_SCRIPT}")
    duration = max(1, round(seconds))  # wrk knows whole seconds
    command = (
        "wrk",
        "-t",
        "1",
        "-c",
        str(WRK_CONNECTIONS),
        "-d",
        f"{duration}s",
        "-s",
        str(script),
        f"http://{address}",
    )
    return read_wrk(await run(command, seconds=duration))


def read_wrk(output: str) -> Told:
    lines = [line for line in output.splitlines() if line.startswith("{")]
    if not lines:
        raise GeneratorError(f"unexpected wrk output: {output[-300:]}")
    told = json.loads(lines[-1])
    return Told(
        operations=told["requests"],
        seconds=told["microseconds"] / 1e6,
        errors=told["errors"],
        p50=told["p50"] / 1_000,
        p99=told["p99"] / 1_000,
        p999=told["p999"] / 1_000,
    )
