"""Decides the next step of a call that has failed an attempt or has found no instance.

1. A request that no application has seen goes to another instance.
2. An idempotent request is also repeated after a broken connection or a retryable status, within
   its attempts and the retry budget. By default, it does not return to a version that has twice
   responded with an internal error, such as status 500.
3. The caller's own timeout ends the call. A slow request is repeated only after an attempt timeout.
4. If the last instance has just left or begun to refuse connections, the call waits for the next
   one. Once such a wait has expired, no further call of the process waits until a call succeeds.

Before a call gives up for lack of instances, it waits once for the registry's latest changes,
because the process's copy of the instances may lag behind. A server can push back, and thus delay a
retry or forbid it.

Names that end in ``_at_s``, and ``now_s``, are points in time. Other names that end in ``_s`` are
durations.

Sources: tower's retry policy, gRFC A6 (pushback) and HAProxy's connection retries.
"""

from collections import Counter
from collections.abc import Collection
from math import inf
from typing import Final, Literal

import msgspec

from waypost._client.balance.outcome import RATE_LIMITS
from waypost.model import InstanceId

FailureKind = Literal[
    "refused",  # No program listens at the instance's address.
    "unsent",  # No application has seen the request for another reason, such as a connect timeout.
    "reset",  # The connection broke.
    "status",  # The instance responded with a retryable status.
    "attempt_timeout",  # The response did not start within `attempt_timeout`.
    "timeout",  # The caller's own timeout or the deadline expired.
]
UNSENT_KINDS: Final = ("refused", "unsent")

# The most instances that a call may fail to reach. These attempts add no load to the service.
UNREACHED_MAX: Final = 10

# How long the loss of the last instance may still be a restart, instead of an outage.
RECENT_S: Final = 10.0

# How often a waiting call looks for an instance. The time is short compared with a restart.
POLL_S: Final = 0.1

# The shortest attempt or wait. Client libraries reject a timeout of 0, or do not block at all.
SHORTEST_S: Final = 0.001

# The longest pushback for a call without a timeout. An error is better than a long pause.
_PUSHBACK_S_MAX: Final = 10.0

# Status 500, which an unhandled exception causes, and the gRPC codes that correspond to it.
_INTERNAL_ERRORS: Final = frozenset(("500", "DATA_LOSS", "INTERNAL", "UNKNOWN"))

# The number of internal errors after which a call gives up on a version. The first may come from a
# broken instance. After the second, the request is probably at fault, and each service in a chain
# of calls would multiply any further attempts.
_INTERNAL_ERRORS_PER_VERSION: Final = 2


class Failure(msgspec.Struct, frozen=True):
    kind: FailureKind
    instance_id: InstanceId
    version: str = ""

    # The status of the response, such as "503" or "INTERNAL", or "" if there was none.
    status: str = ""

    # The time from which the server invites a retry. It is infinite to forbid a retry.
    retry_at_s: float | None = None


class CallState(msgspec.Struct, kw_only=True):
    """The limits and the history of one call."""

    is_idempotent: bool
    has_key: bool  # Whether the call has an affinity key, which should stay on one instance.
    max_attempts: int

    # Whether the user has set `max_attempts`, which then also applies to internal errors.
    is_max_attempts_explicit: bool = False

    # How long the call may wait for the next instance (rule 4). With 0, it never waits.
    wait_s: float
    ends_at_s: float = inf  # When the caller's timeout or the deadline expires.
    failures: list[Failure] = []
    has_waited_for_registry: bool = False
    waited_s: float = 0.0  # The part of `wait_s` that is used up.


class ServiceState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a service, as one call sees it."""

    instance_ids: Collection[InstanceId]  # The instances that can get calls.

    # Whether `instance_ids` has an instance that the call has not tried yet, and may try.
    has_untried: bool

    has_budget: bool  # Whether the retry budget allows a retry of the latest attempt.
    emptied_at_s: float  # When the service last lost its only instance.

    # The time at which the process first waited for an instance after its latest success. It is
    # infinite if no call has waited since then.
    first_wait_at_s: float


class Return(msgspec.Struct, frozen=True):
    """End the call with its latest response or error."""

    why: str


class Retry(msgspec.Struct, frozen=True):
    is_same_instance: bool = False


class Wait(msgspec.Struct, frozen=True):
    """Pause, and then decide again. A wait for the registry ends when its changes have arrived."""

    seconds: float
    subject: Literal["instance", "pushback", "registry"]


EARLIER_WAIT: Final = Return("an earlier wait for an instance has expired")
NO_OTHER_INSTANCE: Final = Return("there is no other instance")


def decide(call: CallState, service: ServiceState, now_s: float) -> Return | Retry | Wait:
    """Return the next step of a call that has not succeeded so far."""
    if why := _why_final(call, now_s):
        return Return(why)

    # Rule 1: no application has seen the latest attempt, or there has been no attempt.
    last = call.failures[-1] if call.failures else None
    if last is None or last.kind in UNSENT_KINDS:
        return Retry() if service.has_untried else _without_instance(call, service, now_s)

    return _after_sent_attempt(call, service, last, now_s)


def exhausted_versions(call: CallState) -> set[str]:
    """Return the versions that must get no further attempt of the call (rule 2)."""
    if call.is_max_attempts_explicit:
        return set()

    errors = Counter(
        failure.version
        for failure in call.failures
        # With a pushback, the server itself says whether the request should be repeated.
        if failure.status in _INTERNAL_ERRORS and failure.retry_at_s is None
    )
    return {version for version, count in errors.items() if count >= _INTERNAL_ERRORS_PER_VERSION}


def _after_sent_attempt(
    call: CallState, service: ServiceState, last: Failure, now_s: float
) -> Return | Retry | Wait:
    """Decide for an idempotent call whose latest attempt has reached its instance (rule 2)."""
    is_still_listed = last.instance_id in service.instance_ids
    may_use_same_instance = is_still_listed and _deserves_second_attempt(call, last)

    if not service.has_untried and not may_use_same_instance:
        # If the connection broke and the service is now empty, its last instance has stopped
        # during the call. It may be restarting, so rule 4 applies.
        if last.kind == "reset" and not service.instance_ids:
            return _without_instance(call, service, now_s)
        if exhausted_versions(call):
            return Return("the request caused an internal error twice in the same version")
        return NO_OTHER_INSTANCE

    if not service.has_budget:
        return Return("most instances are failing")
    if last.retry_at_s is not None and last.retry_at_s > now_s:
        return Wait(last.retry_at_s - now_s, "pushback")

    # Another instance is normally the better choice. A call with an affinity key stays, because
    # only its own instance has the state for that key.
    prefers_same_instance = call.has_key or not service.has_untried
    return Retry(is_same_instance=may_use_same_instance and prefers_same_instance)


def _deserves_second_attempt(call: CallState, last: Failure) -> bool:
    """Return True if the instance that has just failed may succeed when it is tried again."""
    has_invited_retry = last.retry_at_s is not None
    may_have_closed_idle_connection = last.kind == "reset" and _count_sent(call) == 1
    return has_invited_retry or may_have_closed_idle_connection


def _count_sent(call: CallState) -> int:
    return sum(failure.kind not in UNSENT_KINDS for failure in call.failures)


def _why_final(call: CallState, now_s: float) -> str:
    """Return the reason why the call must end in any state of the service, or ""."""
    failures = call.failures
    sent = _count_sent(call)
    unreached = {failure.instance_id for failure in failures if failure.kind in UNSENT_KINDS}

    if now_s + SHORTEST_S >= call.ends_at_s or any(
        failure.kind == "timeout" for failure in failures
    ):
        return "the call timed out"
    if sent and not call.is_idempotent:
        return "the request is not idempotent"
    if call.has_key and any(failure.status in RATE_LIMITS for failure in failures):
        return "a rate limit does not move an affinity key"
    if sent >= call.max_attempts:
        return "max_attempts was reached"
    if len(unreached) >= UNREACHED_MAX:
        return f"{UNREACHED_MAX} instances were unreachable"
    if _is_pushback_too_long(call, now_s):
        return "the server's pushback forbids a retry"
    return ""


def _is_pushback_too_long(call: CallState, now_s: float) -> bool:
    """Return True if a server has asked for a longer pause than the call can wait."""
    has_timeout = call.ends_at_s < inf
    give_up_at_s = call.ends_at_s if has_timeout else now_s + _PUSHBACK_S_MAX
    return any((failure.retry_at_s or 0) > give_up_at_s for failure in call.failures)


def _without_instance(call: CallState, service: ServiceState, now_s: float) -> Return | Wait:
    """Decide whether a call that has no instance left to try waits for a new one (rule 4)."""
    if not call.has_waited_for_registry:
        return Wait(call.ends_at_s - now_s, "registry")
    if not _has_no_running_instance(call, service):
        return NO_OTHER_INSTANCE

    has_this_call_waited = call.waited_s != 0
    if not has_this_call_waited:
        if call.wait_s == 0 or not _may_be_restarting(service, now_s):
            return NO_OTHER_INSTANCE
        if _has_earlier_wait_expired(call, service, now_s):
            return EARLIER_WAIT

    # The attempt after the wait needs some time too.
    left_s = min(call.wait_s - call.waited_s, call.ends_at_s - now_s - POLL_S)
    if left_s < SHORTEST_S:
        return Return("no instance appeared in time")
    return Wait(min(left_s, POLL_S), "instance")


def _has_no_running_instance(call: CallState, service: ServiceState) -> bool:
    """Return True if the service is empty, or each instance has refused the latest connection."""
    if not service.instance_ids:
        return True

    latest_kinds = {failure.instance_id: failure.kind for failure in call.failures}
    return all(latest_kinds.get(instance_id) == "refused" for instance_id in service.instance_ids)


def _may_be_restarting(service: ServiceState, now_s: float) -> bool:
    """Return True if the service has lost its last running instance only recently."""
    if not service.instance_ids:
        return now_s - service.emptied_at_s <= RECENT_S

    # The instances are still registered, but refuse connections. Nothing records when they stopped,
    # so they count as lost since the first call waited for them.
    if service.first_wait_at_s == inf:  # No call has waited yet.
        return True
    return now_s - service.first_wait_at_s <= RECENT_S


def _has_earlier_wait_expired(call: CallState, service: ServiceState, now_s: float) -> bool:
    """Return True if the process has already waited for ``wait_s`` without any call succeeding."""
    if service.first_wait_at_s == inf:  # No call has waited yet.
        return False
    return now_s + SHORTEST_S >= service.first_wait_at_s + call.wait_s
