"""OpenTelemetry spans for starts, executions and step attempts. `Run.trace` connects them across processes.

Invariant: OpenTelemetry is imported only after the application has imported it, and spans need its global provider.
Invariant: spans describe what a worker does, and not what workflow code calls, so a replay creates none.
"""

import functools
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from msgspec.structs import replace

from kvstore.runs import traces
from kvstore.runs.records import Failure, Run

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer, TracerProvider

_API = "opentelemetry.trace"


def _tracer() -> Tracer | None:
    if _API not in sys.modules:
        return None
    from opentelemetry import trace

    return _tracer_of(trace.get_tracer_provider())


@functools.lru_cache(maxsize=1)
def _tracer_of(provider: TracerProvider) -> Tracer | None:
    from opentelemetry import trace

    unset = isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider)
    return None if unset else provider.get_tracer("kvstore.workflows")


def _attributes(**fields: str | int) -> dict[str, str | int]:
    return {f"kvstore.{name}": value for name, value in fields.items()}


def linked(run: Run) -> Run:
    """The run as a child of the current span, if there is one."""
    if _API not in sys.modules:
        return run
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    if not headers:
        return run
    return replace(run, trace=traces.from_headers(headers["traceparent"], headers.get("tracestate", "")))


def child_of(parent: Run, child: Run) -> Run:
    """A worker without a provider passes the parent's trace on."""
    return linked(child) if _tracer() else replace(child, trace=parent.trace)


@contextmanager
def starting(run: Run) -> Iterator[Run]:
    if (tracer := _tracer()) is None:
        yield linked(run)
        return
    from opentelemetry.trace import SpanKind

    attributes = _attributes(run_id=run.id, workflow=run.name)
    with tracer.start_as_current_span(f"start {run.name}", kind=SpanKind.PRODUCER, attributes=attributes):
        yield linked(run)


def begin_execution(run: Run) -> tuple[Run, Span | None]:
    """A run without a trace adopts this span's, and never that of the code that entered the worker."""
    if (tracer := _tracer()) is None:
        return run, None
    from opentelemetry.trace import SpanKind
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    parent = TraceContextTextMapPropagator().extract(traces.to_headers(run.trace))
    attributes = _attributes(run_id=run.id, workflow=run.name)
    span = _make_current(tracer.start_span(f"run {run.name}", parent, SpanKind.CONSUMER, attributes))
    return run if run.trace else linked(run), span


def begin_attempt(name: str, fields: dict[str, str | int]) -> Span | None:
    if (tracer := _tracer()) is None:
        return None
    return _make_current(tracer.start_span(name, attributes=_attributes(**fields)))


def _make_current(span: Span) -> Span:
    """Executions and attempts have contexts of their own, which end with them, so nothing needs to be restored."""
    from opentelemetry import context, trace

    context.attach(trace.set_span_in_context(span))
    return span


def fail(span: Span | None, failure: Failure) -> None:
    if span is not None:
        from opentelemetry.trace import StatusCode

        details = {"type": failure.type, "message": failure.message, "stacktrace": failure.traceback}
        span.add_event("exception", {f"exception.{name}": value for name, value in details.items()})
        span.set_attribute("error.type", failure.type)
        span.set_status(StatusCode.ERROR, f"{failure.type}: {failure.message}")


def fail_execution(failure: Failure) -> None:
    """Call this in the context of `begin_execution`."""
    if _tracer() is not None:
        from opentelemetry import trace

        fail(trace.get_current_span(), failure)


def end(span: Span | None, outcome: str) -> None:
    if span is not None:
        span.set_attribute("kvstore.outcome", outcome)
        span.end()
