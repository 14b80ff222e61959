"""Decides the next step of a call that has failed an attempt or has found no instance.

1. A request that no application has seen goes to another instance.
2. An idempotent request is also repeated after a broken connection or a retryable status, within
   its attempts and the retry budget.
3. The caller's own timeout ends the call. A slow request is repeated only after an attempt timeout.
4. If the last instance has just left or begun to refuse connections, the call waits for the next
   one. Once such a wait has expired, no further call of the process waits until a call succeeds.

A pushback is a server's request to delay a retry or to omit it. The view is this process's copy of
the service's instances, which may lag behind the registry.

Sources: tower's retry policy, gRFC A6 (pushback) and HAProxy's connection retries.
"""

from collections.abc import Collection
from math import inf
from typing import Final, Literal

import msgspec

from waypost.model import InstanceId

FailureKind = Literal["refused", "unsent", "reset", "status", "attempt_timeout", "timeout"]
"""How an attempt has failed.

- ``refused``: No program listens at the instance's address.
- ``unsent``: No application has seen the request for another reason, such as a connect timeout.
- ``reset``: The connection broke.
- ``status``: The instance responded with a retryable status.
- ``attempt_timeout``: The response did not start within ``attempt_timeout``.
- ``timeout``: The caller's own timeout or the deadline expired.
"""
UNSENT_KINDS: Final = ("refused", "unsent")

UNREACHED_MAX: Final = 10
"""The most instances that a call fails to reach. These attempts add no load to the service."""
RECENT_S: Final = 10.0
"""How long the loss of the last instance may still be a restart, instead of an outage."""
POLL_S: Final = 0.1
"""How often a waiting call looks for an instance. The time is short compared with a restart."""
SHORTEST_S: Final = 0.001
"""The shortest attempt or wait. Client libraries reject a timeout of 0, or do not block at all."""
_PUSHBACK_S_MAX: Final = 10.0
"""The longest pushback for a call without a timeout. An error is better than a long pause."""


class Failure(msgspec.Struct, frozen=True):
    """An attempt that has failed."""

    kind: FailureKind
    instance_id: InstanceId
    retry_at_s: float | None = None
    """The time from which the server invites a retry. It is infinite to forbid a retry."""
    is_rate_limit: bool = False


class CallState(msgspec.Struct, kw_only=True):
    """The limits and the history of one call."""

    is_idempotent: bool
    has_key: bool
    max_attempts: int
    wait_s: float
    ends_s: float = inf
    """The time at which the caller's timeout or the deadline expires."""
    failures: list[Failure] = []
    is_view_current: bool = False
    """Whether the call has already waited for the registry's latest changes."""
    waited_s: float = 0.0
    """How long the call has waited for the next instance."""


class ServiceState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a service, as one call sees it."""

    instance_ids: Collection[InstanceId]
    """The instances that can get calls."""
    has_untried: bool
    has_budget: bool
    """Whether the retry budget allows a retry of the latest attempt."""
    emptied_s: float
    """The time at which the service last lost its only instance."""
    first_wait_s: float
    """The start of the process's first wait since a call has succeeded, or infinity."""


class Return(msgspec.Struct, frozen=True):
    """End the call with its latest response or error."""

    why: str


class Retry(msgspec.Struct, frozen=True):
    """Make another attempt."""

    is_same_instance: bool = False


class Wait(msgspec.Struct, frozen=True):
    """Pause, and then decide again. A wait for the registry ends once the view is current."""

    seconds: float
    subject: Literal["instance", "pushback", "registry"]


EARLIER_WAIT: Final = Return("an earlier wait for an instance has expired")
NO_OTHER_INSTANCE: Final = Return("there is no other instance")


def decide(call: CallState, service: ServiceState, now_s: float) -> Return | Retry | Wait:
    """Return the next step of a call that has not succeeded so far."""
    if why := _why_final(call, now_s):
        return Return(why)

    last = call.failures[-1] if call.failures else None
    if last is None or last.kind in UNSENT_KINDS:
        return Retry() if service.has_untried else _without_instance(call, service, now_s)

    may_stay = last.instance_id in service.instance_ids and _may_use_same_instance(call)
    if not (service.has_untried or may_stay):
        is_gone = last.kind == "reset" and not service.instance_ids
        return _without_instance(call, service, now_s) if is_gone else NO_OTHER_INSTANCE

    if not service.has_budget:
        return Return("most instances are failing")
    if last.retry_at_s is not None and last.retry_at_s > now_s:
        return Wait(last.retry_at_s - now_s, "pushback")

    prefers_to_stay = call.has_key or not service.has_untried
    return Retry(is_same_instance=may_stay and prefers_to_stay)


def _may_use_same_instance(call: CallState) -> bool:
    """Return True if the server has invited a retry, or may only have closed an idle connection."""
    last = call.failures[-1]
    return last.retry_at_s is not None or (last.kind == "reset" and _count_sent(call) == 1)


def _count_sent(call: CallState) -> int:
    return sum(failure.kind not in UNSENT_KINDS for failure in call.failures)


def _why_final(call: CallState, now_s: float) -> str:
    """Return the reason why the call must end in any state of the service, or ""."""
    failures = call.failures
    sent = _count_sent(call)
    unreached = {failure.instance_id for failure in failures if failure.kind in UNSENT_KINDS}
    latest_retry_s = call.ends_s if call.ends_s < inf else now_s + _PUSHBACK_S_MAX

    if now_s + SHORTEST_S >= call.ends_s or any(failure.kind == "timeout" for failure in failures):
        return "the call timed out"
    if sent and not call.is_idempotent:
        return "the request is not idempotent"
    if call.has_key and any(failure.is_rate_limit for failure in failures):
        return "a rate limit does not move an affinity key"
    if sent >= call.max_attempts:
        return "max_attempts was reached"
    if len(unreached) >= UNREACHED_MAX:
        return f"{UNREACHED_MAX} instances were unreachable"
    if any((failure.retry_at_s or 0) > latest_retry_s for failure in failures):
        return "the server's pushback forbids a retry"
    return ""


def _without_instance(call: CallState, service: ServiceState, now_s: float) -> Return | Wait:
    """Decide for a call that may continue, but has no instance left to try."""
    if not call.is_view_current:
        return Wait(call.ends_s - now_s, "registry")

    latest_kinds = {failure.instance_id: failure.kind for failure in call.failures}
    do_all_refuse = all(
        latest_kinds.get(instance_id) == "refused" for instance_id in service.instance_ids
    )
    if not do_all_refuse:
        return NO_OTHER_INSTANCE

    # Begin a wait only if the loss is so recent that it may be a restart.
    if not call.waited_s:
        # Instances that refuse connections count as lost since the process first waited for them.
        # Before any wait, that time is infinite, so the loss counts as recent.
        lost_s = service.first_wait_s if service.instance_ids else service.emptied_s
        if not call.wait_s or now_s - lost_s > RECENT_S:
            return NO_OTHER_INSTANCE
        if now_s + SHORTEST_S >= service.first_wait_s + call.wait_s:
            return EARLIER_WAIT

    # The attempt after the wait needs some time too.
    left_s = min(call.wait_s - call.waited_s, call.ends_s - now_s - POLL_S)
    if left_s < SHORTEST_S:
        return Return("no instance appeared in time")
    return Wait(min(left_s, POLL_S), "instance")
