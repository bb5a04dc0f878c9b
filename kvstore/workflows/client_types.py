"""The static types of `start`, `start_in`, `result` and `schedule`, which depend on both the client and the workflow.

A ParamSpec cannot be followed by the options, and a TypeVarTuple gives a literal such as `{"a": 1}` no expected type,
so `start` has an overload with each. Nothing here has an effect at run time.
"""

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Protocol, Required, TypedDict, Unpack, cast, overload

from kvstore.client import Client, SyncClient, SyncTransaction, Transaction
from kvstore.recipes.bridge import Recipe
from kvstore.runs.schedules import Overlap
from kvstore.runs.views import ScheduleInfo
from kvstore.workflows.definitions import Duration, Workflow
from kvstore.workflows.run_ids import RunId

type Later[R] = Coroutine[Any, Any, R]


class Options(TypedDict, total=False):
    id: str | None
    priority: int
    delay: Duration | None
    tags: Mapping[str, str] | None
    reuse_id: bool


class _Start(Protocol):
    @overload
    def __call__[*Args, R](
        self, workflow: Callable[[*Args], Awaitable[R]], *args: *Args, **options: Unpack[Options]
    ) -> Later[RunId[R]]: ...
    @overload
    def __call__[**P, R](self, workflow: Workflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Later[RunId[R]]: ...
    @overload
    def __call__(self, workflow: str, *args: Any, **options: Unpack[Options]) -> Later[str]: ...


class _SyncStart(Protocol):
    @overload
    def __call__[*Args, R](
        self, workflow: Callable[[*Args], Awaitable[R]], *args: *Args, **options: Unpack[Options]
    ) -> RunId[R]: ...
    @overload
    def __call__[**P, R](self, workflow: Workflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> RunId[R]: ...
    @overload
    def __call__(self, workflow: str, *args: Any, **options: Unpack[Options]) -> str: ...


class _StartIn(Protocol):
    @overload
    def __call__[*Args, R](
        self, txn: Transaction, workflow: Callable[[*Args], Awaitable[R]], *args: *Args, **options: Unpack[Options]
    ) -> Later[RunId[R]]: ...
    @overload
    def __call__[*Args, R](
        self, txn: SyncTransaction, workflow: Callable[[*Args], Awaitable[R]], *args: *Args, **options: Unpack[Options]
    ) -> RunId[R]: ...
    @overload
    def __call__[**P, R](
        self, txn: Transaction, workflow: Workflow[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Later[RunId[R]]: ...
    @overload
    def __call__(self, txn: Transaction, workflow: str, *args: Any, **options: Unpack[Options]) -> Later[str]: ...
    @overload
    def __call__[**P, R](
        self, txn: SyncTransaction, workflow: Workflow[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> RunId[R]: ...
    @overload
    def __call__(self, txn: SyncTransaction, workflow: str, *args: Any, **options: Unpack[Options]) -> str: ...


class _Result(Protocol):
    @overload
    def __call__[R](self, id: RunId[R], timeout: float | None = None) -> Later[R]: ...
    @overload
    def __call__[R](self, id: str, timeout: float | None = None, *, type: type[R]) -> Later[R]: ...
    @overload
    def __call__(self, id: str, timeout: float | None = None, *, type: Any = None) -> Later[Any]: ...


class _SyncResult(Protocol):
    @overload
    def __call__[R](self, id: RunId[R], timeout: float | None = None) -> R: ...
    @overload
    def __call__[R](self, id: str, timeout: float | None = None, *, type: type[R]) -> R: ...
    @overload
    def __call__(self, id: str, timeout: float | None = None, *, type: Any = None) -> Any: ...


class ScheduleOptions(TypedDict, total=False):
    cron: Required[str]
    timezone: str
    overlap: Overlap
    priority: int
    tags: Mapping[str, str] | None


class _Schedule[R](Protocol):
    @overload
    def __call__[*Args](
        self, name: str, workflow: Callable[[*Args], Awaitable[Any]], *args: *Args, **options: Unpack[ScheduleOptions]
    ) -> R: ...
    @overload
    def __call__(self, name: str, workflow: str, *args: Any, **options: Unpack[ScheduleOptions]) -> R: ...


class _Method[Async, Sync](Protocol):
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


def typed_schedule(method: object) -> _Method[_Schedule[Later[ScheduleInfo]], _Schedule[ScheduleInfo]]:
    return cast(_Method[_Schedule[Later[ScheduleInfo]], _Schedule[ScheduleInfo]], method)
