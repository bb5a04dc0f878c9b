"""Errors of the Raft core. Each is raised before any state changes."""


class RaftError(Exception):
    """Base class of errors that reject a call."""


class ProposalDropped(RaftError):
    """The proposal was rejected and will never appear in the log."""


class NotLeader(ProposalDropped):
    """Only a leader takes proposals. `leader_id` is the best hint, 0 when unknown."""

    def __init__(self, leader_id: int) -> None:
        super().__init__(f"not the leader; the leader is {leader_id or 'unknown'}")
        self.leader_id = leader_id


class UncommittedLimit(ProposalDropped):
    """Too many bytes are uncommitted. Retry after some commit."""


class TransferInProgress(ProposalDropped):
    """The leadership is being handed over."""


class ConfChangeRefused(ProposalDropped):
    """The change is invalid now: another is pending, the joint state is wrong, no voter would remain, etc."""


class StepRefused(RaftError):
    """The message cannot be handled: wrong recipient, response from an unknown sender, or local type."""


class LogDiverged(StepRefused):
    """The leader's log contradicts an entry that this replica has committed.

    Raft rules that out, unless a majority was restored from older copies. The replica has adopted the message's term,
    and ignores its leader from now on. Its log is unchanged.
    """

    def __init__(self, index: int, term: int) -> None:
        super().__init__(f"the leader's entry {index} of term {term} contradicts the entries committed here")


class LogCompacted(RaftError):
    """The index lies before the first one that the log still holds."""


class LogUnavailable(RaftError):
    """The index is past the end of the log."""


class LogLost(AssertionError):
    """The leader counts on entries that this replica acknowledged and no longer has.

    This is a broken invariant, not a refusal: the driver must either stop or call `RawNode.bar`. The replica has
    adopted the message's term and leader, and its log is unchanged.
    """

    def __init__(self, index: int) -> None:
        super().__init__(f"acknowledged entries are lost: the leader expects this log to match up to index {index}")
