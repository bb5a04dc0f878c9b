"""What the runner can measure, in the order of each page of results. Each subject starts its own clusters."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import uvloop

from benchmarks.report import Table
from benchmarks.run import Run
from benchmarks.subjects import (
    archive,
    bulk,
    bystanders,
    changes,
    commands,
    counters,
    deletes,
    elections,
    etcd_api,
    idle,
    integrity,
    large,
    large_archive,
    limits,
    memory,
    nodes,
    overload,
    queues,
    read_modes,
    releases,
    repair,
    snapshots,
    soak,
    standby,
    streams,
    tenants,
    throughput,
    transactions,
    transfers,
    watches,
    workers,
    workflows,
)


@dataclass(frozen=True)
class Subject:
    measure: Callable[[Run], Awaitable[list[Table]]]
    seconds: int  # of a full run on two idle cores
    about: str
    uses_etcd: bool = False
    uses_h2load: bool = False
    new_loop: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop


SUBJECTS = {
    "native": Subject(throughput.native, 105, "puts and gets beside etcd", uses_etcd=True),
    "etcd-api": Subject(
        etcd_api.measure, 165, "the same gRPC requests to both stores", uses_etcd=True, uses_h2load=True
    ),
    "releases": Subject(releases.measure, 600, "kvctl bench and the etcd API on each release", uses_h2load=True),
    "read-modes": Subject(read_modes.measure, 80, "gets with a leader lease, beside the default", uses_h2load=True),
    "scale": Subject(throughput.scale, 125, "more shards, nodes and clients"),
    "nodes": Subject(nodes.measure, 300, "a model of scaling out, and forwarded requests", uses_h2load=True),
    "repair": Subject(repair.measure, 100, "replacing a lost node, beside release 0.4.0"),
    "idle": Subject(idle.measure, 70, "CPU and memory without requests", uses_etcd=True),
    "bystanders": Subject(bystanders.measure, 50, "gets beside heavy work", uses_etcd=True),
    "bulk": Subject(bulk.measure, 100, "batches beside the previous release, large Txns beside etcd", uses_etcd=True),
    "overload": Subject(overload.measure, 50, "ten times capacity"),
    "memory": Subject(memory.measure, 750, "peak memory under overload, against a budget of 512 MiB"),
    "soak": Subject(soak.measure, 60 * soak.MINUTES, "where memory and files level off under a light load"),
    "security": Subject(throughput.security, 60, "TLS and authentication"),
    "watches": Subject(watches.measure, 45, "latency, fan-out, memory and mass expiry", uses_etcd=True),
    "transactions": Subject(transactions.measure, 70, "commits, locks and leases", uses_etcd=True),
    "counters": Subject(counters.measure, 45, "transactions that increment one counter, beside separate ones"),
    "queues": Subject(queues.measure, 120, "producers and consumers, beside NATS JetStream"),
    # uvloop cannot start PostgreSQL as another user.
    "workflows": Subject(workflows.measure, 110, "beside Temporal and DBOS", new_loop=asyncio.new_event_loop),
    "workers": Subject(workers.measure, 240, "queued runs beside release 0.4.0, and what strict costs"),
    "tenants": Subject(tenants.measure, 200, "one worker for 200 keyspaces: memory, idle cost and turns"),
    "streams": Subject(streams.measure, 45, "from a step's emit to its reader, beside a put"),
    "limits": Subject(limits.measure, 230, "100,000 workflow runs that wait for a limit"),
    "changes": Subject(changes.measure, 95, "failover, split, join, drain and loss", uses_etcd=True),
    "elections": Subject(elections.measure, 180, "under overload and with distant nodes, beside release 0.4.0"),
    "backup": Subject(changes.backup, 40, "backup, verification and restore"),
    "archive": Subject(archive.measure, 420, "a follower, increments and a restore to a cut"),
    "large-archive": Subject(large_archive.measure, 240, "an archive of a million pieces"),
    "standby": Subject(standby.measure, 300, "lag, a promotion and a planned switch, at 100 MB and 2 GB"),
    "snapshots": Subject(snapshots.measure, 170, "saving and importing 1 GB in etcd's format", uses_etcd=True),
    "transfers": Subject(
        transfers.measure, 600, "imports, a restore and range deletes, beside the previous release", uses_etcd=True
    ),
    "deletes": Subject(deletes.measure, 80, "one etcd DeleteRange of 500,000 keys"),
    "large": Subject(large.measure, 2_000, "1 GB and 10 GB: load, restart, join, backup, delete; needs 65 GB of disk"),
    "integrity": Subject(integrity.measure, 600, "cold data beside release 0.4.0, and the scrub"),
    "commands": Subject(commands.measure, 25, "the CPU of one run of kvctl"),
    "regression": Subject(throughput.regression, 135, "puts and gets beside the commit in --against"),
}
