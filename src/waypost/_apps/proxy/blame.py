"""Decides whether the caller or the instance has caused an attempt to end early.

A caller's own behavior must not count against an instance, or one caller could eject a healthy
instance or roll back its version.
"""

from math import inf
from typing import Literal, NamedTuple

from waypost._base.protocol.reports.traffic import PATIENCE_S

Side = Literal["caller", "instance"]
# The state of a request's body. It waits for an instance that does not read, or owes a 100.
Upload = Literal["complete", "waits_for_caller", "waits_for_instance"]

# The reason why an attempt has ended early:
# - "caller": The caller is responsible, so nothing counts against the instance.
# - "instance": The attempt counts as a failure of the instance.
# - "wait": The caller has stopped waiting. Only a long wait counts against the instance.
# - "deadline": The deadline has passed after the head of a gRPC response, but before any message.
#   Only the duration counts against the instance.
Cause = Literal["caller", "instance", "wait", "deadline"]


class Ending(NamedTuple):
    """The facts about an attempt that has ended before its response was complete."""

    # The side that has ended the attempt. The instance also ends it by exceeding a time limit.
    by: Side

    has_response: bool  # Whether the caller has received the head of the response.
    upload: Upload = "complete"
    upload_idle_s: float = 0.0  # The time since the latest part of the request was sent.
    is_half_closed: bool = False
    had_slow_caller: bool = False  # Whether the response has ever had to wait for the caller.

    # Whether silence is normal, as in an event stream or a gRPC stream that only a caller ends.
    may_pause: bool = False

    is_malformed: bool = False
    has_expired: bool = False
    has_message: bool = False  # Whether a gRPC response has had any data after its head.


def cause_of(ending: Ending, limit_s: float = inf) -> Cause:
    """Return the cause of an ending. ``limit_s`` is the attempt's time limit for a response."""
    if ending.has_expired:
        return _cause_of_expiry(ending)
    if ending.by == "caller":
        return _cause_of_callers_ending(ending)
    return _cause_of_instances_ending(ending, limit_s)


def _cause_of_expiry(ending: Ending) -> Cause:
    if not ending.has_response:
        return "caller" if ending.upload == "waits_for_caller" else "instance"

    # A deadline is the usual way to limit a stream, but a call without a message may be hung.
    is_stream = ending.has_message or ending.upload != "complete"
    return "caller" if is_stream else "deadline"


def _cause_of_callers_ending(ending: Ending) -> Cause:
    if not ending.has_response:
        return "caller" if ending.upload == "waits_for_caller" else "wait"

    may_pause = ending.may_pause or ending.had_slow_caller or ending.upload != "complete"
    return "caller" if may_pause else "wait"


def _cause_of_instances_ending(ending: Ending, limit_s: float) -> Cause:
    """Blame the instance, unless it may have given up on a closed, slow or silent caller."""
    if ending.is_half_closed:
        return "caller"

    if ending.has_response:
        has_caller_stalled = ending.had_slow_caller and not ending.is_malformed
    else:
        # A pause in the upload is long if it has lasted PATIENCE_S, or half of the time limit.
        is_idle = ending.upload_idle_s >= min(PATIENCE_S, limit_s / 2)
        has_caller_stalled = ending.upload == "waits_for_caller" and is_idle
    return "caller" if has_caller_stalled else "instance"
