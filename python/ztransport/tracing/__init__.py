"""OpenTelemetry spans for requests, one-way messages, streams and their handlers.

Needs the package ``opentelemetry-api``, and its SDK to record anything. Call `instrument` once,
before handlers are set::

    from ztransport import tracing

    tracing.instrument()

The trace context travels in the metadata of each message, as ``traceparent``, ``tracestate`` and
``baggage``, unless OpenTelemetry is set up with other propagators. Fields that would exceed the
receiver's limit on metadata are left out, the longest first, and ``traceparent`` last.
"""

from ztransport.tracing._patches import CALLS, instrument, uninstrument

__all__ = ["CALLS", "instrument", "uninstrument"]
