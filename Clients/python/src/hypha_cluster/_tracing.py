"""The trace to which the calling code belongs, as a `traceparent` of W3C Trace Context."""

import contextvars
import sys

#: The trace of the current task. On the I/O loop, it is that of the code which waits for the request.
inherited: contextvars.ContextVar[str | None] = contextvars.ContextVar("hypha_cluster.traceparent", default=None)


def traceparent() -> str | None:
    """That of OpenTelemetry's current span, unless the span would take a task's work out of the task's trace."""
    outer, span = inherited.get(), _current_span()
    if span is not None and (outer is None or trace_id(span) == trace_id(outer)):
        return span
    return outer


def trace_id(traceparent: str) -> str:
    return traceparent.split("-")[1]


def _current_span() -> str | None:
    # An application that has not imported OpenTelemetry has no spans.
    get_current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if get_current_span is None:
        return None
    span = get_current_span().get_span_context()
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}" if span.is_valid else None
