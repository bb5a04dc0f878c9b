"""The deterministic state machine of one shard: applies committed entries and returns their results.

Read first: shard (the replica's interface), dispatch and apply (mutations), reader (reads), exactly_once and sessions
(retries), conditional, locks and participant (transactions), recorder (history), command and shard_meta (encodings),
split, merge, stamp (entry timestamps), lost_records (damage in a shard's only copy). See docs/internals/state.md.

Invariant: the state depends only on the log, never on clocks, randomness, node settings or hash order. Replicas at the
           same index hold the same bytes, regardless of restarts, flushes and snapshots. The one further input is the
           list of lost records, which only a shard without other copies has.
Invariant: an operation with a stored result never executes again. The checks run in this order: stored result, expiry,
           future timestamp, range and shard epoch, locks.
Invariant: user input never fails an assertion; every committed operation gets a result.

To change an encoding, raise its format byte, keep the old decoder and add a sample to
tests/server/state/test_golden.py. Old and new versions apply the same log during upgrades, so limits that affect
results are stored in the shard's metadata (`StateLimits`), and new defaults apply only to new shards. Behaviour must
match tests/server/state/model.py and the models in jepsen/, and `Executor.roll_back` must undo every write.
"""
