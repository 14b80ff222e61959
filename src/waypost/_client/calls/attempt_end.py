"""The end of an attempt: the record that describes it, and the function that applies the record.

Every attempt of every adapter passes through ``end_attempt`` exactly once. It comes from
``BalancedCall.end``, or from ``OpenBody`` if the caller has got a response that was still arriving.
"""

from time import monotonic_ns
from typing import Final, Literal

import msgspec

from waypost._client.balance.outcome import Outcome
from waypost._client.calls.report import CallRecorder
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall


class AttemptEnd(msgspec.Struct, frozen=True, gc=False):
    """How an attempt has ended.

    Attributes:
        outcome: What the attempt shows about its instance, or None if it was cut short.
        status: One of ``STATUSES`` for the traffic report, or "" if nothing went wrong.
        error: The error that the call's own report names, or "".
        logged_status: The status for the access log, if it is neither ``status`` nor ``error``.
        has_response: Whether the instance has responded to a failed attempt, and so is alive.
        fails_call: Whether the call counts as failed if this attempt is its last one.
        counts_for: Who learns of the attempt. "traffic" leaves out the pool, so that the attempt
            does not affect the choice of instances. "nobody" leaves no trace of it.
    """

    outcome: Outcome | None
    status: str = ""
    error: str = ""
    logged_status: str = ""
    has_response: bool = False
    fails_call: bool = False
    counts_for: Literal["pool_and_traffic", "traffic", "nobody"] = "pool_and_traffic"


SUCCESS: Final = AttemptEnd("success")

# One of many fast successes of an instance. It would barely change the pool's statistics.
ROUTINE_SUCCESS: Final = AttemptEnd("success", counts_for="traffic")

# An attempt that says nothing new about its instance, in a call that still needs a response.
UNCOUNTED_FAILURE: Final = AttemptEnd(None, fails_call=True, counts_for="nobody")

# An attempt that has turned out to be no call, or whose caller will repeat it.
UNCOUNTED: Final = AttemptEnd(None, counts_for="nobody")


def end_attempt(
    route: Route,
    started: StartedCall,
    end: AttemptEnd,
    recorder: CallRecorder | None,
    request: tuple[str, str] | None,
    is_timed: bool,
    body_times: tuple[int, int | None] | None,
) -> None:
    """Pass the end of an attempt to the pool, the traffic report and the call's recorder.

    The arguments are positional, because keywords and defaults would slow down every call.

    Args:
        request: The method and the target, under which the traffic report lists a failure.
        is_timed: Whether the duration of the attempt is a latency.
        body_times: For an attempt that ends with its body, the latency for the traffic report and
            the waiting time for the pool, in nanoseconds. The latter is None if it is unknown.
    """
    service = started.service
    if end.counts_for == "nobody":
        service.forget(started)
        if recorder is not None:
            recorder.forget_attempt()
        return

    if body_times is not None:
        latency_ns, waited_ns = body_times
        started.stop()
        service.traffic.count(started, end.outcome, latency_ns, end.status, request)
        if end.fails_call:  # The call has finished already, so it cannot count itself.
            service.count_failed_call()
        # A finalizer may get here, even in the middle of an update of the pool, so it must neither
        # lock the pool nor log. The next call to the service passes the outcome on.
        route.ended.append((started, end.outcome, waited_ns))
    elif end.counts_for == "traffic":
        elapsed_ns = monotonic_ns() - started.began_ns if is_timed else None
        started.stop()
        service.traffic.count(started, end.outcome, elapsed_ns, end.status, request)
    else:
        service.end(
            started,
            end.outcome,
            end.status,
            is_timed=is_timed,
            has_response=end.has_response,
            request=request,
        )

    if recorder is not None:
        recorder.end_attempt(started, end.error, end.logged_status or end.status or end.error)
