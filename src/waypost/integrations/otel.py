"""OpenTelemetry traces and metrics for load-balanced calls."""

import time
from collections.abc import Callable
from typing import Final

from opentelemetry import metrics, trace

from waypost._base.installation import __version__
from waypost._base.net.host_port import split_host_port
from waypost._client.calls.report import CallReport, observers

__all__ = ["instrument"]

# A subset of the histogram buckets that OpenTelemetry recommends for HTTP durations.
_BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)


def instrument(
    tracer_provider: trace.TracerProvider | None = None,
    meter_provider: metrics.MeterProvider | None = None,
) -> Callable[[], None]:
    """Record a span and metrics for every load-balanced call in this process.

    Each span has one event per attempt, which explains the choice of instance. The metrics are
    ``waypost.call.duration`` and ``waypost.call.attempts``.

    Args:
        tracer_provider: The provider for spans. Defaults to the global provider.
        meter_provider: The provider for metrics. Defaults to the global provider.

    Returns:
        A function that removes the instrumentation.
    """
    tracer = trace.get_tracer("waypost", __version__, tracer_provider)
    meter = metrics.get_meter("waypost", __version__, meter_provider)
    duration = meter.create_histogram(
        "waypost.call.duration",
        "s",
        "Duration of load-balanced calls, including all attempts.",
        explicit_bucket_boundaries_advisory=_BUCKETS_S,
    )
    attempts = meter.create_counter(
        "waypost.call.attempts", "{attempt}", "Number of attempts made by load-balanced calls."
    )

    def record(report: CallReport) -> None:
        def labels(error: str) -> dict[str, str]:
            attributes = {"server.service.name": report.service}
            if error:
                attributes["error.type"] = error
            return attributes

        call_labels = labels(report.attempts[-1].error if report.gave_up else "")
        duration.record(report.seconds, call_labels)

        began_ns = time.time_ns() - int(report.seconds * 1e9)
        span = tracer.start_span(
            f"call {report.service}", attributes=call_labels, start_time=began_ns
        )
        for attempt in report.attempts:
            attempts.add(1, labels(attempt.error))
            span.add_event(
                "waypost.attempt", labels(attempt.error) | {"waypost.choice": str(attempt.choice)}
            )
            chosen = attempt.choice.chosen
            if chosen is not None and not attempt.error:
                host, port = split_host_port(chosen.address)
                span.set_attributes({"network.peer.address": host, "network.peer.port": port})

        span.set_attribute("waypost.attempts", len(report.attempts))
        if report.gave_up:
            span.set_status(trace.StatusCode.ERROR, report.gave_up)
        span.end()

    observers.append(record)
    return lambda: observers.remove(record)
