"""Goal: what the native generators print is read right. Method: their real output, shortened, and broken output."""

from __future__ import annotations

import pytest

from benchmarks.compare.native import GeneratorError, read_h2load, read_redis_benchmark, read_wrk, run

H2LOAD = """\
finished in 2.00s, 25618.50 req/s, 1.63MB/s
requests: 51237 total, 51237 started, 51237 done, 51230 succeeded, 4 failed, 2 errored, 1 timeout
status codes: 51237 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 3.26MB (3418357) total, 200.14KB (204948) headers (space savings 93.85%), 1.71MB (1793050) data
"""
REDIS = """\
====== SET ======
  20000 requests completed in 0.40 seconds
  50 parallel clients

Latency by percentile distribution:
0.000% <= 0.175 milliseconds (cumulative count 1)
50.000% <= 0.711 milliseconds (cumulative count 10040)
98.438% <= 2.007 milliseconds (cumulative count 19690)
99.219% <= 2.503 milliseconds (cumulative count 19850)
99.902% <= 3.207 milliseconds (cumulative count 19981)
100.000% <= 4.007 milliseconds (cumulative count 20000)

Cumulative distribution of latencies:
0.000% <= 0.103 milliseconds (cumulative count 0)
100.000% <= 4.103 milliseconds (cumulative count 20000)
"""
WRK = """\
Running 2s test @ http://127.0.0.1:7001
  1 threads and 64 connections
Requests/sec:   6413.11
{"requests": 12900, "microseconds": 2011000, "errors": 3, "p50": 9800, "p99": 21000, "p999": 30500}
"""


def test_h2load() -> None:
    log = "".join(f"1795531281283338\t200\t{1_000 + at}\n" for at in range(1_000))
    told = read_h2load(H2LOAD, log, seconds=2)
    assert (told.operations, told.seconds, told.errors) == (51_230, 2, 7)
    assert told.data_bytes == 1_793_050
    assert told.p50 == pytest.approx(1.5, rel=0.01)
    assert told.p99 == pytest.approx(1.99, rel=0.01)
    assert told.p999 == pytest.approx(1.999, rel=0.01)


def test_redis_benchmark() -> None:
    """A percentile is the latency of the next point that is known; the second list of them is not looked at."""
    told = read_redis_benchmark(REDIS)
    assert (told.operations, told.seconds) == (20_000, 0.4)
    assert (told.p50, told.p99, told.p999) == (0.711, 2.503, 3.207)


def test_wrk() -> None:
    told = read_wrk(WRK)
    assert (told.operations, told.seconds, told.errors) == (12_900, 2.011, 3)
    assert (told.p50, told.p99, told.p999) == (9.8, 21, 30.5)


@pytest.mark.parametrize("read", [lambda text: read_h2load(text, "", seconds=1), read_redis_benchmark, read_wrk])
def test_what_is_not_understood_is_an_error(read: object) -> None:
    assert callable(read)
    with pytest.raises(GeneratorError, match="cannot connect"):
        read("cannot connect")


async def test_a_generator_that_fails_is_told_of() -> None:
    with pytest.raises(GeneratorError, match="ended with 3: no such host"):
        await run(("sh", "-c", "echo no such host; exit 3"), seconds=1)
    assert await run(("echo", "fine"), seconds=1) == "fine\n"
