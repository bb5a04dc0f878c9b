"""What a node knows about damage to its own disk: the findings, their repair, and the progress of the scrub.

The host and the scrub write here. Status, metrics, the event log and `kvctl doctor` read it.

Invariant: a finding counts as repaired only after the replacement was verified and is in service.
Invariant: at most FINDINGS_MAX findings are kept, and repaired ones are dropped first.
"""

from collections.abc import Callable, Iterable
from enum import StrEnum

import msgspec

FINDINGS_MAX = 64
DETAIL_CHARACTERS_MAX = 300

STATE_FILE = "state/data.mdb"
LOG_FILE = "log/data.mdb"
JOURNAL_FILE = "log/journal"
NO_SHARD = 0


class Repair(StrEnum):
    WAITING = "waiting"  # for another replica to lead the shard with an intact copy
    CHECKING = "checking"  # a rewritten file lacks records, and the scrub is looking for their shards
    REBUILDING = "rebuilding"  # the replica is receiving its data again
    NO_COPY = "no_copy"  # the shard has no other voter, so only a write of the key or a backup can help
    REBUILT = "rebuilt"  # the replica has received its data and votes again
    REMOVED = "removed"  # the damaged replica has left the node
    REWRITTEN = "rewritten"  # the file was written again from its intact records
    CLEARED = "cleared"  # the shard no longer needs the damaged records, such as compacted log entries
    REPLACED = "replaced"  # the directory was set aside, and the cluster has restored the node's replicas

    @property
    def is_done(self) -> bool:
        return self not in (Repair.WAITING, Repair.CHECKING, Repair.REBUILDING, Repair.NO_COPY)


class Finding(msgspec.Struct, kw_only=True):
    """One damaged replica or file. Further damage to a replica that awaits its repair is not listed again."""

    file: str  # relative to the data directory
    shard: int  # NO_SHARD if the finding concerns the file as a whole
    detail: str  # may quote part of a key
    found_ms: int  # wall clock
    repair: Repair
    repaired_ms: int = 0


class ScrubProgress(msgspec.Struct, kw_only=True):
    finished_ms: int = 0  # wall clock at the end of the last full pass; 0 = none yet
    protected: bool = True  # False until the records of an earlier release are all in the inventory


class DiskHealth:
    """One per node. `on_change` runs after each change that must survive a restart."""

    def __init__(
        self,
        wall_ms: Callable[[], int],
        findings: Iterable[Finding] = (),
        scrub: ScrubProgress | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._wall_ms = wall_ms
        self.findings = list(findings)  # oldest first
        self.scrub = scrub or ScrubProgress()
        self.on_change = on_change
        self.scrubbed_bytes = 0  # by this process
        self.scrub_passes = 0  # likewise

    def unrepaired(self) -> list[Finding]:
        return [finding for finding in self.findings if not finding.repair.is_done]

    def replacements(self) -> list[Finding]:
        """The findings of a lost directory whose replicas are not restored yet."""
        return [one for one in self.findings if one.shard == NO_SHARD and one.repair == Repair.REBUILDING]

    def add(self, file: str, shard: int, detail: str, repair: Repair) -> bool:
        """Return whether the finding is new."""
        if shard != NO_SHARD and any(finding.shard == shard for finding in self.unrepaired()):
            return False
        now_ms = self._wall_ms()
        self.findings.append(
            Finding(
                file=file,
                shard=shard,
                detail=detail[:DETAIL_CHARACTERS_MAX],
                found_ms=now_ms,
                repair=repair,
                repaired_ms=now_ms if repair.is_done else 0,
            )
        )
        if len(self.findings) > FINDINGS_MAX:
            self.findings.remove(next((one for one in self.findings if one.repair.is_done), self.findings[0]))
        self.on_change()
        return True

    def describe(self, shard: int, detail: str) -> None:
        """Replace the detail of the shard's unrepaired finding."""
        for finding in self.unrepaired():
            if finding.shard == shard and finding.detail != detail[:DETAIL_CHARACTERS_MAX]:
                finding.detail = detail[:DETAIL_CHARACTERS_MAX]
                self.on_change()

    def advance(self, finding: Finding, repair: Repair) -> None:
        if finding.repair != repair:
            finding.repair = repair
            finding.repaired_ms = self._wall_ms() if repair.is_done else 0
            self.on_change()

    def on_scrubbed(self) -> None:
        """A full pass over both files has ended."""
        self.scrub_passes += 1
        self.scrub.finished_ms = self._wall_ms()
        self.on_change()
