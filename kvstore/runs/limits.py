"""The limits of a workflow run."""

from kvstore.base.limits import KIB, MIB

ID_BYTES_MAX = 200  # like the next two, after escaping; together they keep every key within KEY_BYTES_MAX
NAME_BYTES_MAX = 100
POSITION_BYTES_MAX = 200
PAYLOAD_BYTES_MAX = 256 * KIB
SIGNAL_BYTES_MAX = 64 * KIB
SIGNALS_MAX = 1_000  # in one generation of a run, including the unread ones that it inherits
TAGS_MAX = 10  # they are part of the record, which every change of status writes
TAG_VALUE_BYTES_MAX = 256
PUBLISHED_MAX = 100  # names per run; each wake-up reads their values
PUBLISHED_BYTES_MAX = 64 * KIB
STREAMS_MAX = 100  # per run; each wake-up reads their heads
EMITTED_BYTES_MAX = 64 * KIB  # of one value
STREAM_BYTES_MAX = 32 * MIB  # of all streams of a run, in all its generations. A run's keys stay in one shard
STREAM_RESERVE_BYTES = MIB  # beyond that, for workflow code
EVENT_OVERHEAD_BYTES = 64  # counted for each value, which also bounds their number
TRANSACTION_EMITTED_BYTES_MAX = 256 * KIB
STREAM_STEPS_MAX = 1_000  # that have emitted to one stream and not completed, and whose next attempt gets a mark
STREAM_PAGE_MAX = 1_000
STREAM_POSITION_MAX = 10**9
CHUNK_EVENTS_MAX = 500  # part of the stored format: a reader looks this far ahead for the key of a position
JOURNAL_ENTRIES_MAX = 10_000
ERROR_CHARACTERS_MAX = 4_000  # for the message, and again for the traceback
WAIT_SECONDS_MAX = 60  # of one HTTP request; proxies end longer ones
LIST_RUNS_MAX = 1_000
LIST_SCHEDULES_MAX = 1_000
CRON_CHARACTERS_MAX = 256  # of a stored schedule's expression, and of its time zone
PRIORITY_MAX = 1_000_000  # and its negative is the minimum
CONCURRENCY_LIMIT_MAX = 10_000
STEP_CONCURRENCY_MAX = 1_000  # each attempt reads the slots
RATE_LIMIT_STARTS_MAX = 1_000_000
DELAY_SECONDS_MAX = 10 * 365 * 86_400
TIME_MAX = 10**14 - 1  # in the year 5138
CRASHES_MAX = 6  # of owners in a row, without a journal write. The run is then paused
STOP_OVERDUE_SECONDS = 300  # after which doctor and an alert report a step that was asked to stop
