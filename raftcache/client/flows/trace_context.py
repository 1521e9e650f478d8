"""The application's current trace context, which calls take along so that the nodes' spans join the application's trace.

The client never imports OpenTelemetry. An application that has not imported it has no current span, and pays one dictionary
lookup for each call.
"""

import sys


def current_traceparent() -> str:
    """Returns the W3C `traceparent` of the current OpenTelemetry span of this thread or task, or "" if there is none."""
    trace = sys.modules.get("opentelemetry.trace")
    # Another thread may be in the middle of importing the module.
    if trace is None or not hasattr(trace, "get_current_span"):
        return ""
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
