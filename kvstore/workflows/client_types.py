"""The static types of `start`, `start_in` and `result`, which depend on both the client and the workflow.

Nothing here has an effect at run time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine, Mapping
from typing import Any, Generic, Protocol, TypedDict, TypeVar, TypeVarTuple, Unpack, cast, overload

from kvstore.client import Client, SyncClient, SyncTransaction, Transaction
from kvstore.recipes.bridge import Recipe
from kvstore.workflows.definitions import Duration

Args = TypeVarTuple("Args")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
Async = TypeVar("Async", covariant=True)
Sync = TypeVar("Sync", covariant=True)
Later = Coroutine[Any, Any, R]


class RunId(str, Generic[R_co]):
    """For type checkers: a run's id, which knows the type of the result. At run time an id is a plain `str`."""


class Options(TypedDict, total=False):
    id: str | None
    priority: int
    delay: Duration | None
    tags: Mapping[str, str] | None


class Startable(Protocol[*Args, R_co]):
    """A Workflow, by its positional parameters: a ParamSpec could not be followed by the options."""

    version: int

    def __call__(self, *args: *Args) -> Awaitable[R_co]: ...


class _Start(Protocol):
    @overload
    def __call__(self, workflow: Startable[*Args, R], *args: *Args, **options: Unpack[Options]) -> Later[RunId[R]]: ...
    @overload
    def __call__(self, workflow: str, *args: Any, **options: Unpack[Options]) -> Later[str]: ...


class _SyncStart(Protocol):
    @overload
    def __call__(self, workflow: Startable[*Args, R], *args: *Args, **options: Unpack[Options]) -> RunId[R]: ...
    @overload
    def __call__(self, workflow: str, *args: Any, **options: Unpack[Options]) -> str: ...


class _StartIn(Protocol):
    @overload
    def __call__(
        self, txn: Transaction, workflow: Startable[*Args, R], *args: *Args, **options: Unpack[Options]
    ) -> Later[RunId[R]]: ...
    @overload
    def __call__(
        self, txn: SyncTransaction, workflow: Startable[*Args, R], *args: *Args, **options: Unpack[Options]
    ) -> RunId[R]: ...
    @overload
    def __call__(self, txn: Transaction, workflow: str, *args: Any, **options: Unpack[Options]) -> Later[str]: ...
    @overload
    def __call__(self, txn: SyncTransaction, workflow: str, *args: Any, **options: Unpack[Options]) -> str: ...


class _Result(Protocol):
    @overload
    def __call__(self, id: RunId[R], timeout: float | None = None) -> Later[R]: ...
    @overload
    def __call__(self, id: str, timeout: float | None = None, *, type: type[R]) -> Later[R]: ...
    @overload
    def __call__(self, id: str, timeout: float | None = None, *, type: Any = None) -> Later[Any]: ...


class _SyncResult(Protocol):
    @overload
    def __call__(self, id: RunId[R], timeout: float | None = None) -> R: ...
    @overload
    def __call__(self, id: str, timeout: float | None = None, *, type: type[R]) -> R: ...
    @overload
    def __call__(self, id: str, timeout: float | None = None, *, type: Any = None) -> Any: ...


class _Method(Protocol[Async, Sync]):
    @overload
    def __get__(self, recipe: Recipe[Client], owner: type) -> Async: ...
    @overload
    def __get__(self, recipe: Recipe[SyncClient], owner: type) -> Sync: ...


def typed_start(method: object) -> _Method[_Start, _SyncStart]:
    return cast(_Method[_Start, _SyncStart], method)


def typed_start_in(method: object) -> _Method[_StartIn, _StartIn]:
    return cast(_Method[_StartIn, _StartIn], method)


def typed_result(method: object) -> _Method[_Result, _SyncResult]:
    return cast(_Method[_Result, _SyncResult], method)
