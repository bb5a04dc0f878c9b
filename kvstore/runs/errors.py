"""The errors of operations on runs."""

from kvstore.base.errors import Conflict, Invalid, NotFound


class RunNotFound(NotFound):
    """No run has this id: it was never started, or has been deleted."""


class RunReplaced(RunNotFound):
    """The run that the caller asks about was deleted, and another run has its id."""

    reason = "run_replaced"


class NotPublishedYet(NotFound):
    """The run has no value under this name, but has not finished."""

    reason = "not_published_yet"


class NeverPublished(NotFound):
    """The run has finished without publishing a value under this name."""

    reason = "never_published"


class ScheduleNotFound(NotFound):
    """No schedule has this name."""


class RunConflict(Conflict):
    """The run's workflow or status does not allow the operation."""


class RolledBack(RunConflict):
    """The run cannot be retried or forked, because its compensations have completed."""


class UnreadableRecord(Invalid):
    """A stored value is damaged, was not written by this library, or has a newer format."""
