"""The events of GET /v1/events (`hello`, `map` and `beat`), and the peers' answers that they are made from."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from kvstore.base.documents.keyspaces import KeyspaceLoad
from kvstore.base.documents.placement import Operator
from kvstore.base.documents.status import DiskSummary, HealthState
from kvstore.base.documents.verdict import Verdict


class DiskRoom(TypedDict):
    free_bytes: int
    size_bytes: int
    floor_bytes: int  # with less free, the node refuses writes
    low_bytes: int  # with less free, the disk is nearly full
    overdraft_bytes: NotRequired[int]  # what consumers, locks and the control of runs may still use below the floor


class Pulse(TypedDict, total=False):
    """A node's statistics. It is empty if the node refused to report, and only `slow` if none has come yet."""

    boot: str
    at_ms: int  # on its boot clock
    wall_ms: int
    clock_ms: int | None  # how far its clock is ahead of the requester's, which fills it in
    uptime_ms: int
    version: str
    security_warnings: list[str]
    reads: int  # since it started
    writes: int
    loads: list[tuple[int, int, int]]  # (shard, reads, writes) per second
    leaders: int
    replicas: int
    commit: list[int]  # the counts of a histogram
    fsync: list[int]
    stall: list[int]
    bounds: list[float]  # of the histograms' buckets
    failed: list[int]  # shards
    damaged: list[int]
    disk_full: bool
    disk_slow: bool
    health: HealthState
    unheard: list[str]
    stopping: bool
    defragmenting: bool
    replacing: list[str]
    disk: DiskSummary
    not_following: list[int]  # all shards whose replica there does not follow
    space: DiskRoom
    slow: bool  # set by the requester: the answer is late, and the other fields are from an earlier one


class PlacedNode(TypedDict):
    draining: bool
    disk_full: bool
    capacity_bytes: int
    used_bytes: int


class Heat(TypedDict):
    """One element for each shard."""

    data_bytes: list[int]
    reads: list[int]
    writes: list[int]


class PlacedShards(Heat):
    id: list[int]


class Census(TypedDict):
    """The placement driver's summary of the cluster."""

    driver: str  # its node's name
    ready: bool
    nodes: dict[str, PlacedNode]  # by id
    shards: PlacedShards
    operators: list[Operator]


class Event(TypedDict):
    """An entry of a node's event log."""

    number: int
    at_ms: int  # wall clock of the recording node; for damage, of the damaged one
    kind: str
    level: str
    text: str
    node: str  # the name of the node that is mainly concerned, or ""
    shards: list[int]  # the first few
    count: int  # of the shards affected


class ChartPoint(TypedDict):
    at_ms: int
    reads: float | None  # per second
    writes: float | None
    p50_ms: float | None  # of commits
    p99_ms: float | None


class Greeting(TypedDict):
    node: str
    cluster: str
    version: str
    writes: bool  # whether the dashboard may change the cluster


class Hello(Greeting):
    at_ms: int
    series: list[ChartPoint]
    events: list[Event]


MapRow = tuple[int, int, str, str, int, int, int, int, Sequence[int], Sequence[int]]
"""id, keyspace, start, end, version, conf, term, leader, voters, learners. Nodes are indexes; -1 is unknown."""


class ShardMap(TypedDict):
    version: int
    keyspaces: dict[str, str]  # names by number
    nodes: list[str]
    shards: list[MapRow]


class Standing(TypedDict):
    text: str  # a node's state, in a word or two
    level: str  # good, info, warning or bad
    up: bool


class Notice(TypedDict):
    level: str
    text: str
    subject: str  # where the page has more: node, shards, keyspaces, or ""
    node: str


class NodeRow(TypedDict):
    name: str
    node_id: str
    address: str
    state: str
    state_age_ms: int | None
    round_trip_ms: float | None
    labels: dict[str, str]
    version: str
    answers: bool | None  # None if it was not polled
    replacing: bool  # it runs, but answers nothing until it has a new identity
    slow: bool
    draining: bool
    disk_full: bool
    disk_slow: bool
    health: HealthState | None  # None if it does not answer
    disk: DiskSummary | None  # likewise
    security_warnings: list[str]
    capacity_bytes: int  # 0 if unknown
    used_bytes: int
    space: DiskRoom | None  # likewise
    uptime_ms: int | None
    clock_ms: int | None  # how far it is ahead of the sending node's clock
    reads: float | None  # per second
    writes: float | None
    commit_p50_ms: float | None
    commit_p99_ms: float | None
    fsync_p99_ms: float | None
    stall_p99_ms: float | None
    failed: list[int]  # shards
    damaged: list[int]
    standing: NotRequired[Standing]


class Beat(ChartPoint):
    """A status update."""

    version: int  # of the map whose order `heat` has
    driver: str | None
    driver_ready: bool
    driver_error: str
    members_error: str
    nodes: list[NodeRow]
    heat: Heat
    keyspaces: list[KeyspaceLoad]  # the heaviest, in that order
    operators: list[Operator]
    events: list[Event]
    verdict: NotRequired[Verdict]  # absent until the first has been gathered
    troubles: NotRequired[list[tuple[int, int]]]  # (shard, its worst trouble in the verdict)
    notices: NotRequired[list[Notice]]
