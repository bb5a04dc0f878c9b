"""Compares what the shards of a keyspace know about each transaction. Completes it, or names where it is missing.

Locks need no repair to be released: the resolver aborts every part whose anchor has no decision.

Invariant: a part is committed only on proof that its transaction was, and with the same branch.
Invariant: a transaction that ends up applied in one shard and missing in another is either a finding, or the shard
           that lacks it has a `range` finding. This assumes that the shards' clocks were within SKEW_MS.
"""

from dataclasses import dataclass, field

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import STAMP_AHEAD_MS_MAX
from kvstore.operations import TxnDone
from kvstore.operations.two_phase import Attempt, Branch, Decide, KeyRange
from kvstore.server.recovery.findings import Finding, listing, range_text, time_text
from kvstore.server.recovery.keyspace import Keyspace, Shard
from kvstore.server.recovery.references import CommitSeen, PartSeen, Written

SKEW_MS = 2 * STAMP_AHEAD_MS_MAX  # beyond this, shards reject each other's clients


@dataclass
class _Transaction:
    parts: list[tuple[Shard, PartSeen]] = field(default_factory=list)
    commits: list[tuple[Shard, CommitSeen]] = field(default_factory=list)

    @property
    def attempt(self) -> Attempt | None:
        attempts = [one.attempt for _, one in self.parts] + [one.attempt for _, one in self.commits]
        return next(filter(None, attempts), None)

    @property
    def branch(self) -> Branch | None:
        return next((one.branch for _, one in self.commits if one.branch), None)

    @property
    def ranges(self) -> list[KeyRange]:
        return next((one.ranges for _, one in self.commits if one.ranges), [])

    @property
    def issued_by(self) -> int:
        attempt = self.attempt
        return attempt.issued_at if attempt else min(one.stamp for _, one in self.commits)

    def reached(self, shard: Shard, piece: KeyRange) -> bool:
        held = [part.range for owner, part in self.parts if owner is shard]
        held += [(one.start, one.end) for owner, commit in self.commits if owner is shard for one in commit.receipts]
        return any(overlap(*piece, *one) for one in held)


def check_transactions(keyspace: Keyspace) -> None:
    found: dict[bytes, _Transaction] = {}
    for shard in keyspace.shards:
        for part in shard.seen.parts:
            if part.attempt.anchor is None:  # a snapshot's lock has no writes, and anyone may release it
                shard.resolve(part, None)
            else:
                found.setdefault(part.attempt.id, _Transaction()).parts.append((shard, part))
        for commit in shard.seen.commits:
            found.setdefault(commit.id, _Transaction()).commits.append((shard, commit))
    for _, txn in sorted(found.items(), key=lambda item: (item[1].issued_by, item[0])):
        if txn.commits:
            _check_committed(keyspace, txn)
        else:
            _check_undecided(keyspace, txn)
    for shard in keyspace.recovered:
        for other in keyspace.shards:
            # What this shard lost was committed after its last entry. The other one may have forgotten it since.
            if not (shard.known and other.known) or other.seen.commits_after + SKEW_MS >= shard.seen.stamp:
                shard.doubts.add(other.id)


def _check_undecided(keyspace: Keyspace, txn: _Transaction) -> None:
    attempt = txn.parts[0][1].attempt
    anchor = keyspace.shard_of(attempt.anchor or b"")
    if not anchor.recovered and not any(shard.recovered for shard, _ in txn.parts):
        return
    if anchor.recovered and anchor.known:  # with a majority, it might yet commit a Decide that was not surveyed
        for shard, part in txn.parts:
            shard.resolve(part, None)
    prepared = {shard for shard, _ in txn.parts}
    witnesses = keyspace.shards if anchor.recovered else [anchor]  # would know of a commit, unless they forgot
    forgetful = [
        shard.id
        for shard in witnesses
        if not shard.known or (shard not in prepared and attempt.issued_at <= shard.seen.commits_after)
    ]
    if forgetful:
        text = f"no decision survives, so it is aborted, but shard {listing(forgetful)} may have applied its part"
        _report(keyspace, txn, text, missing=[(shard, part.range) for shard, part in txn.parts])
    elif anchor.recovered:
        text = "no decision survives, so it is aborted everywhere, although it may have been acknowledged"
        _report(keyspace, txn, text, repaired=True)


def _check_committed(keyspace: Keyspace, txn: _Transaction) -> None:
    missing = _complete(keyspace, txn) + _lost_parts(keyspace, txn)
    if missing:
        applied = [
            f"shard {shard.id} at revision {receipt.revision}"
            for shard, commit in txn.commits
            for receipt in commit.receipts
            if receipt.revision and overlap(receipt.start, receipt.end, *shard.range)
        ]
        lost = [f"shard {shard.id} ({range_text(piece)})" for shard, piece in missing]
        text = f"TORN: applied in {listing(applied)}, but" if applied else "TORN: committed, but"
        _report(keyspace, txn, f"{text} its writes are missing in {listing(lost)}", missing=missing)
    elif txn.parts and not any(commit.recorded for _, commit in txn.commits):
        shards = listing(sorted({shard.id for shard, _ in txn.parts}))
        _report(keyspace, txn, f"it was committed, and is completed in shard {shards}", repaired=True)


def _complete(keyspace: Keyspace, txn: _Transaction) -> list[tuple[Shard, KeyRange]]:
    """Have the prepared parts committed. Return those that will be aborted instead."""
    if not txn.parts:
        return []
    attempt, branch = txn.parts[0][1].attempt, txn.branch
    anchor_key = attempt.anchor or b""
    anchor = keyspace.shard_of(anchor_key)
    recorded = any(commit.recorded for _, commit in txn.commits)
    if branch and not recorded and anchor.writable and any(shard is anchor for shard, _ in txn.parts):
        ranges = [part.range for _, part in txn.parts]
        anchor.repairs.append([Decide(0, anchor_key, attempt, branch, ranges, TxnDone(None, []))])
        recorded = True
    aborted = []
    for shard, part in txn.parts:
        if branch is None or not (recorded or shard.writable):
            aborted.append((shard, part.range))
            continue
        shard.committing += part.writes[branch]
        # Without a record, the anchor's outcome may expire before the resolver asks. With one, an anchor that has its
        # majority may still drop an uncommitted Decide.
        if not recorded or anchor.recovered:
            shard.resolve(part, branch)
    return aborted


def _lost_parts(keyspace: Keyspace, txn: _Transaction) -> list[tuple[Shard, KeyRange]]:
    """The ranges that certainly lost their Prepare. Those that may have are added to `doubts`."""
    attempt, issued_by = txn.attempt, txn.issued_by
    if attempt is not None and attempt.anchor is None:
        return []  # an earlier recovery's repair of a lease
    if ranges := txn.ranges:
        pieces = [piece for bounds in ranges for piece in keyspace.pieces(bounds) if piece[0].recovered]
    else:
        pieces = [(shard, shard.range) for shard in keyspace.recovered]
    lost = []
    for shard, piece in pieces:
        # A shard refuses a Prepare at its horizon, so one that has passed it had prepared in time.
        if issued_by <= shard.seen.horizon or txn.reached(shard, piece):
            continue
        took_part = bool(ranges) or (attempt is not None and keyspace.shard_of(attempt.anchor or b"") is shard)
        if took_part and shard.known and issued_by > shard.seen.commits_after:
            lost.append((shard, piece))
        elif max(commit.stamp for _, commit in txn.commits) + SKEW_MS >= shard.seen.stamp:
            shard.doubts.update(other.id for other, _ in txn.commits)
    return lost


def _report(
    keyspace: Keyspace,
    txn: _Transaction,
    text: str,
    *,
    repaired: bool = False,
    missing: list[tuple[Shard, KeyRange]] | None = None,
) -> None:
    missing, attempt, branch = missing or [], txn.attempt, txn.branch
    writes: list[Written] = [one for _, commit in txn.commits for one in commit.writes]
    for _, part in txn.parts:
        writes += part.writes[branch] if branch else part.writes["then"] + part.writes["otherwise"]
    keys = sorted({key for key, _ in writes} or ({attempt.anchor} if attempt and attempt.anchor else ()))
    leases = sorted({lease for _, lease in writes if lease})
    about = (f" on {listing(keys)}" if keys else "") + (f" with lease {listing(leases)}" if leases else "")
    finding = Finding(
        kind="transaction",
        repaired=repaired,
        message=f"transaction of {time_text(txn.issued_by)}{about}: {text}",
        keyspace=keyspace.name,
        shards=tuple(sorted({shard.id for shard, _ in (*txn.parts, *txn.commits, *missing)})),
        ranges=tuple(piece for _, piece in missing),
        keys=tuple(keys),
        leases=tuple(leases),
        time_ms=txn.issued_by,
    )
    keyspace.findings.append(finding)
