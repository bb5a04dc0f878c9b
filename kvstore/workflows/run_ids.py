"""What a start returns."""

from typing import Self


class RunId[R](str):
    """A run's id. For type checkers, it knows the type of the result.

    Only a start with `reuse_id` returns this class, which then names one of the runs that have the id in turn. Other
    starts return an exact `str`, because some serializers refuse a subclass.
    """

    __module__ = "kvstore.workflows.client_types"  # a stored name
    created_at: int | None

    def __new__(cls, id: str, created_at: int | None = None) -> Self:
        self = super().__new__(cls, id)
        self.created_at = created_at
        return self


def created_at_of(id: str) -> int | None:
    """None if the id means whichever run has it."""
    return id.created_at if isinstance(id, RunId) else None


def plain(id: str) -> str:
    """A caller may give a new run the RunId of an earlier one."""
    return str.__str__(id)
