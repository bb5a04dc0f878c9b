"""What the archive's files hold of the ledger. It reads every series, whichever the product would choose."""

from pathlib import Path

from jepsen.sites.ledger import COUNTERS, EMPTY, Records, State, later, state_of
from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive, Chain
from kvstore.backups.archive.cuts import Cut, cut_name
from kvstore.backups.backup.store import DirectoryStore


class Stored:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._archive = Archive(DirectoryStore(folder))
        self._heads: dict[str, tuple[int, State]] = {}  # the last cut that was read of each series
        self._states: dict[str, State] = {}  # by checksum
        self._owner = ""
        self.safe = EMPTY  # what no failover may lose
        self.based: set[str] = set()  # the keyspaces of which the owner has stored a cut since its promotion

    def hand_over(self, cluster: str) -> None:
        """Call before a promotion begins. What another cluster stores from now on may be lost."""
        self.read()
        self._owner, self.based = cluster, set()

    def read(self) -> None:
        """The cuts that have appeared since the last call."""
        for series in self._archive.series_ids() if self._folder.exists() else ():
            number, state = self._heads.get(series, (0, {}))
            while (self._folder / cut_name(series, number + 1)).exists():
                cut = self._archive.cut(series, number := number + 1)
                if cut.kind != "end":
                    state = self._note(cut, state)
                self._heads[series] = number, state

    def _note(self, cut: Cut, before: State) -> State:
        state = state_of(cut.keyspace.name, self._records((cut,), *COUNTERS))
        if cut.kind == "increment":
            state = before | {writer: version for writer, version in state.items() if version.number}
        self._states[cut.checksum] = state
        if cut.keyspace.cluster == self._owner:
            self.safe = later(self.safe, state)
            self.based.add(cut.keyspace.name)
        return state

    def state(self, checksum: str) -> State | None:
        """None if the archive has no such cut."""
        if checksum not in self._states:
            self.read()
        return self._states.get(checksum)

    def records(self, series: str, number: int) -> Records:
        return self._records(self._archive.chain(self._archive.series(series), number))

    def _records(self, chain: Chain, *bounds: bytes) -> Records:
        found = merge.records(self._archive, chain, *bounds)
        return {one.key: (one.record.value, one.record.mod_revision) for one in found}
