"""The keys of workflow runs. PP is a partition, and TIME has 14 digits.

workflows/PP/run/{ID}/closed        empty; the run is rolling back, and accepts no signals
workflows/PP/run/{ID}/emitted/N     StreamHead, of the stream N
workflows/PP/run/{ID}/heartbeat/POS Heartbeat, until the step completes
workflows/PP/run/{ID}/inbox/...     Message: `cancel`, `signal/ID` or `child/POSITION`
workflows/PP/run/{ID}/input         payload: the list of arguments
workflows/PP/run/{ID}/journal/POS   Entry
workflows/PP/run/{ID}/leftovers     empty; keys of the previous generation remain
workflows/PP/run/{ID}/owner         Owner, while the run is running
workflows/PP/run/{ID}/published/N   Published, under the name N
workflows/PP/run/{ID}/record        Run
workflows/PP/run/{ID}/refused       Refusal
workflows/PP/run/{ID}/result        payload
workflows/PP/run/{ID}/seen          the last signals that earlier generations read
workflows/PP/run/{ID}/signals       empty; its version counts signals
workflows/PP/run/{ID}/wake          empty; its version counts messages
workflows/PP/run/{ID}/written/N/P   Chunk of the stream N, up to position P. Late, so that other reads can end before it
workflows/PP/run/{ID}/zeroth-input  payload: the input of generation 0, once the run has continued as new
workflows/PP/due/NAME/V/TIME/ID     a copy of the Run, claimable from TIME on; V is its version or `any`
workflows/PP/first/NAME/V/RANK/ID   the same for a run with a priority, once it is due; RANK is 7 digits and a TIME
workflows/PP/future/TIME/ID         the same for a run with a priority, until it is due
workflows/PP/held/WORKER/ID         empty; rewritten to notify the owner of a message
workflows/PP/expiry/TIME/ID         empty; the finished run may be deleted from TIME on
workflows/PP/paused/NAME/ID         empty; the run is paused
workflows/PP/started/TIME/ID        the workflow's name, for listing
workflows/PP/tag/DIGEST/TIME/ID     the same, for the runs with one tag
workflows/paused-indexed            empty; see census.py
workflows/served/NAME               a digest; see served.py
workflows/steps/NAME/line/RANK/ID   Place, while the run waits for the step's limits
workflows/steps/NAME/slot/ATTEMPT   empty, attached to the lease of the worker that runs the attempt
workflows/steps/NAME/starts         GateState: the step's recent attempts
workflows/steps/NAME/turn           empty; rewritten whenever a permit is taken or returned
workflows/workers/WORKER            WorkerInfo, attached to the worker's lease

The keys of the limits of workflows are in gates.py, and those of schedules in schedules.py.
"""

import hashlib
import re
import zlib
from urllib.parse import unquote

from kvstore.base.errors import Invalid
from kvstore.base.key_ranges import prefix_end as prefix_end  # for kvstore.workflows, which may not import kvstore.base
from kvstore.runs.limits import ID_BYTES_MAX, NAME_BYTES_MAX, POSITION_BYTES_MAX, PRIORITY_MAX, TIME_MAX

ROOT = b"workflows/"
WORKERS = ROOT + b"workers/"
SERVED = ROOT + b"served/"
STEPS = ROOT + b"steps/"
PAUSED_INDEXED = ROOT + b"paused-indexed"
PARTITIONS = 16
PARTITIONED = ROOT + b"00/", ROOT + b"%02d" % PARTITIONS  # the bounds of all partitions

WORK_KEY = re.compile(rb"workflows/(?:\d\d/(?:due|fire|first|future|gate|held|limit|run)|cron/schedule)/")
"""Matches the start of each key of a run or schedule that can lead a worker to execute something."""

_RESERVED = re.compile(rb"[\x00-\x1f\x7f%/{}]")
_TIMED = re.compile(
    rb"workflows/\d\d/(?:(?:due/[^/]+/[^/]+|fire/[^/]+|expiry|future|gate|started|tag/[^/]+)/"
    rb"|first/[^/]+/[^/]+/\d{7})(\d{14})/([^/]+)"
)
_COUNTED = re.compile(rb"workflows/(?:\d\d/paused/([^/]+)|steps/([^/]+)/line/[^/]+)/[^/]+")
_FIRE = re.compile(rb"workflows/\d\d/fire/([^/]+)/(\d{14})/([^/]+)")
_HELD = re.compile(rb"workflows/\d\d/held/([^/]+)/([^/]+)")


def escape(text: str, what: str = "run id", limit: int = ID_BYTES_MAX) -> bytes:
    """One key segment, which cannot end a key group or another segment. Raises Invalid."""
    if not isinstance(text, str) or not text:
        raise Invalid(f"a {what} must be a non-empty string, not {text!r:.60}")
    try:
        segment = _RESERVED.sub(lambda match: b"%%%02X" % match[0][0], text.encode())
    except UnicodeError:
        raise Invalid(f"a {what} must be valid Unicode") from None
    if len(segment) > limit:
        raise Invalid(f"the {what} has {len(segment)} bytes after escaping; at most {limit} are allowed")
    return segment


def escape_name(name: str, what: str = "workflow name") -> bytes:
    return escape(name, what, NAME_BYTES_MAX)


def unescape(segment: bytes) -> str | None:
    """None if `escape` cannot have produced the segment."""
    try:
        text = unquote(segment.decode(), errors="strict")
        return text if escape(text) == segment else None
    except UnicodeError, Invalid:
        return None


def stamp(time: int) -> bytes:
    return b"%014d" % min(max(time, 0), TIME_MAX)


def rank(priority: int) -> bytes:
    """Sorts higher priorities first."""
    return b"%07d" % (PRIORITY_MAX - priority)


def priority_of(ranked_key: bytes) -> int:
    return PRIORITY_MAX - int(ranked_key.rsplit(b"/", 2)[1][:7])


def due_prefix(partition: int, name: str, version: int | None, *, ranked: bool = False) -> bytes:
    area = ranked_prefix(partition) if ranked else b"%s%02d/due/" % (ROOT, partition)
    return b"%s%s/%s/" % (area, escape_name(name), b"any" if version is None else b"%d" % version)


def ranked_prefix(partition: int) -> bytes:
    return b"%s%02d/first/" % (ROOT, partition)


def future_prefix(partition: int) -> bytes:
    return b"%s%02d/future/" % (ROOT, partition)


def fire_prefix(partition: int, workflow: str | None = None) -> bytes:
    return b"%s%02d/fire/%s" % (ROOT, partition, b"" if workflow is None else escape_name(workflow) + b"/")


def reminder_prefix(partition: int) -> bytes:
    return b"%s%02d/gate/" % (ROOT, partition)


def queues_range(partition: int) -> tuple[bytes, bytes]:
    """The bounds of the partition's queues: `due`, `expiry`, `fire`, `first`, `future` and `gate`."""
    return b"%s%02d/due/" % (ROOT, partition), held_prefix(partition)


def queue_of(timed_key: bytes) -> bytes:
    """The prefix of the key's queue."""
    return timed_key.rsplit(b"/", 2)[0] + b"/"


def held_prefix(partition: int, worker: str | None = None) -> bytes:
    return b"%s%02d/held/%s" % (ROOT, partition, b"" if worker is None else escape(worker, "worker id") + b"/")


def expiry_prefix(partition: int) -> bytes:
    return b"%s%02d/expiry/" % (ROOT, partition)


def paused_prefix(partition: int) -> bytes:
    return b"%s%02d/paused/" % (ROOT, partition)


def started_prefix(partition: int) -> bytes:
    return b"%s%02d/started/" % (ROOT, partition)


def tag_prefix(partition: int, name: str, value: str) -> bytes:
    return b"%s%02d/tag/%s/" % (ROOT, partition, hashlib.sha256(f"{name}={value}".encode()).hexdigest()[:32].encode())


def worker_key(worker: str) -> bytes:
    return WORKERS + escape(worker, "worker id")


def parse_timed(key: bytes) -> tuple[int, str] | None:
    """The time and run id, or schedule name, of a key that ends in TIME/ID. None for a foreign key."""
    if (match := _TIMED.fullmatch(key)) and (run_id := unescape(match[2])):
        return int(match[1]), run_id
    return None


def parse_fire(key: bytes) -> tuple[str, int] | None:
    """The workflow and time of a schedule's `fire` key. None for any other key."""
    if (match := _FIRE.fullmatch(key)) and (workflow := unescape(match[1])) and unescape(match[3]):
        return workflow, int(match[2])
    return None


def parse_held(key: bytes) -> tuple[str, str] | None:
    """The worker and run id of a held key. None for a foreign key."""
    if (match := _HELD.fullmatch(key)) and (worker := unescape(match[1])) and (run_id := unescape(match[2])):
        return worker, run_id
    return None


def last_id(key: bytes) -> str | None:
    """The run id in which an index key ends."""
    return unescape(key.rpartition(b"/")[2])


def counted_name(key: bytes) -> str | None:
    """The workflow of a paused key, or the step of a place in a line. None for any other key."""
    return unescape(match[1] or match[2]) if (match := _COUNTED.fullmatch(key)) else None


class StepKeys:
    """The keys of one step's limits."""

    def __init__(self, name: str) -> None:
        prefix = STEPS + escape_name(name, "step name") + b"/"
        self.line = prefix + b"line/"
        self.slots = prefix + b"slot/"
        self.starts = prefix + b"starts"
        self.turn = prefix + b"turn"

    def place(self, priority: int, time: int, run_id: str) -> bytes:
        return self.line + rank(priority) + stamp(time) + b"/" + escape(run_id)

    def slot(self, attempt: str) -> bytes:
        return self.slots + attempt.encode()


class RunKeys:
    """The keys of one run. Raises Invalid for an unusable id."""

    def __init__(self, run_id: str) -> None:
        self._id = escape(run_id)
        self.partition = zlib.crc32(self._id) % PARTITIONS
        self.prefix = prefix = b"%s%02d/run/{%s}/" % (ROOT, self.partition, self._id)
        self.heartbeats = prefix + b"heartbeat/"
        self.inbox = prefix + b"inbox/"
        self.cancel = self.inbox + b"cancel"
        self.input = prefix + b"input"
        self.journal = prefix + b"journal/"
        self.leftovers = prefix + b"leftovers"
        self.owner = prefix + b"owner"
        self.publications = prefix + b"published/"
        self.record = prefix + b"record"
        self.result = prefix + b"result"
        self.wake = prefix + b"wake"

    # Most operations need none of these, and each makes a RunKeys.
    @property
    def closed(self) -> bytes:
        return self.prefix + b"closed"

    @property
    def streams(self) -> bytes:
        return self.prefix + b"emitted/"

    @property
    def children(self) -> bytes:
        return self.inbox + b"child/"

    @property
    def sent_signals(self) -> bytes:
        return self.inbox + b"signal/"

    @property
    def refused(self) -> bytes:
        return self.prefix + b"refused"

    @property
    def seen(self) -> bytes:
        return self.prefix + b"seen"

    @property
    def signals(self) -> bytes:
        return self.prefix + b"signals"

    @property
    def slot(self) -> bytes:
        return self.prefix + b"slot"

    @property
    def chunks(self) -> bytes:
        return self.prefix + b"written/"

    @property
    def zeroth_input(self) -> bytes:
        return self.prefix + b"zeroth-input"

    def entry(self, position: str) -> bytes:
        return self.journal + escape(position, "journal position", POSITION_BYTES_MAX)

    def heartbeat(self, position: str) -> bytes:
        return self.heartbeats + escape(position, "journal position", POSITION_BYTES_MAX)

    def signal(self, signal_id: str) -> bytes:
        return self.sent_signals + escape(signal_id, "signal id")

    def child(self, position: str) -> bytes:
        return self.children + escape(position, "journal position", POSITION_BYTES_MAX)

    def due(self, name: str, version: int | None, time: int) -> bytes:
        return due_prefix(self.partition, name, version) + stamp(time) + b"/" + self._id

    def published(self, name: str) -> bytes:
        return self.publications + escape_name(name, "published value's name")

    def stream(self, name: str) -> bytes:
        return self.streams + escape_name(name, "stream name")

    def chunks_of(self, name: str) -> bytes:
        return self.chunks + escape_name(name, "stream name") + b"/"

    def chunk(self, name: str, last: int) -> bytes:
        return self.chunks_of(name) + b"%010d" % last

    def ranked(self, name: str, version: int | None, priority: int, time: int) -> bytes:
        return due_prefix(self.partition, name, version, ranked=True) + rank(priority) + stamp(time) + b"/" + self._id

    def future(self, time: int) -> bytes:
        return future_prefix(self.partition) + stamp(time) + b"/" + self._id

    def held(self, worker: str) -> bytes:
        return held_prefix(self.partition, worker) + self._id

    def expiry(self, time: int) -> bytes:
        return expiry_prefix(self.partition) + stamp(time) + b"/" + self._id

    def paused(self, name: str) -> bytes:
        return paused_prefix(self.partition) + escape_name(name) + b"/" + self._id

    def tagged(self, name: str, value: str, time: int) -> bytes:
        return tag_prefix(self.partition, name, value) + stamp(time) + b"/" + self._id

    def started(self, time: int) -> bytes:
        return started_prefix(self.partition) + stamp(time) + b"/" + self._id
