"""Decide whether the consumers were worse off than the control. This module does no I/O.

The control has a fixed list of the stable version's addresses. Its luck in picking one must not
decide the verdict, so it calls all of them each time. The results give the *risk* of every other
call: the probability that the same call would have failed with the fixed list.

The section "Exceptions" of docs/reference/outages.md must list all that is allowed here.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from statistics import fmean
from typing import Final, NamedTuple

from msgspec.structs import replace

from tests.system.deployment.calls import (
    AGENT_CLIENTS,
    CANARY,
    CONSUMERS,
    INTERVAL_S,
    PYTHON_CLIENTS,
    REFUSED,
    SERVICES,
    SLOW_S,
    Call,
    Client,
)

AGENT_FAILURES_MAX: Final = 0.01
"""The fraction of the Consul or DNS calls that may fail although the control had no failure."""
REVEAL_S: Final = 20.0
"""How long a faulty canary may keep its share of the Python calls. A rollback needs two reports."""
RETESTS_MAX: Final = 4
"""The later failures that are allowed per ``REVEAL_S``. A new ejection takes about three calls."""
_CALLS_MIN: Final = 0.5
"""The fraction of the scheduled calls that must be made. A busy machine skips some."""
_MARGIN_S: Final = 1.5 * INTERVAL_S
"""Calls this close together count as simultaneous, which includes the control's adjacent calls."""
_SHARE_WINDOW: Final = 30
"""A share is checked over all calls, and over this many, so that a short excess is noticed too."""
_DNS_SHARE: Final = 0.5
"""Address records have no weights, so a canary beside one stable instance gets half the calls."""
_UNLIKELY: Final = 1e-7
"""A count with a lower probability is not bad luck. A full run tests about 100,000 counts."""
_BEGAN: Final = attrgetter("began")


class Downtime(NamedTuple):
    """A time in which a fault has stopped the consumer itself, or the agent on its machine."""

    clients: tuple[Client, ...]
    began: float
    ended: float


@dataclass
class Expectations:
    """The facts about a scenario that the calls do not show."""

    canary_shares: dict[str, float]
    """The fraction of each service's calls that its canary should get."""
    clients: tuple[Client, ...] = CONSUMERS
    """The consumers that the deployment has."""
    is_canary_faulty: bool = False
    may_end_rollout: bool = False
    """Whether a fault gives a reason to end the rollout. An outage of the registry is none."""
    is_only_fault: bool = False
    """Whether the scenario has a single fault, so that nothing keeps a rollback from the agents."""
    downtimes: list[Downtime] = field(default_factory=list)


def judge(calls: Sequence[Call], began: float, ended: float, expected: Expectations) -> list[str]:
    """Return a sentence for each violation among the calls that began between two times."""
    control = _Control(calls)
    findings: list[str] = []
    for client in ("control", *expected.clients):
        downtimes = [each for each in expected.downtimes if client in each.clients]
        own = [
            _with_deadline(call)
            for call in calls
            if call.client == client
            and began <= call.began < ended
            and not any(call.began <= each.ended and each.began <= call.ended for each in downtimes)
        ]
        uptime_s = ended - began - sum(each.ended - each.began for each in downtimes)
        problems = list(_missing_calls(own, uptime_s))
        if client != "control":
            problems += _excess_shares(own, control, expected, began)
            if expected.is_canary_faulty:
                if client in PYTHON_CLIENTS or expected.is_only_fault:
                    problems += _late_canary_failures(own, control, began, ended)
                own = [call for call in own if not _reveals_canary(call)]
            problems += _excess_failures(own, control, began)
        findings += (f"{client}: {problem}" for problem in problems)
    return findings


def _with_deadline(call: Call) -> Call:
    """Fail a slow call at its deadline, so that later failures of the control do not excuse it."""
    if call.ended - call.began <= SLOW_S:
        return call
    return replace(call, ended=call.began + SLOW_S, error=call.error or "too slow", version="")


class _Control:
    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls: defaultdict[str, list[Call]] = defaultdict(list)
        self._longest_s = 0.0
        for call in sorted(calls, key=_BEGAN):
            if call.client == "control":
                self._calls[call.service].append(call)
                self._longest_s = max(self._longest_s, call.ended - call.began)

    def risk(self, call: Call) -> float:
        """Return the probability that a call would have failed with the fixed list."""
        results = self._results_during(call)
        working = results.count({""})
        if not working:
            return 1.0 if results else 0.0  # A silent control excuses nothing.
        if call.client == "get":  # It is retried after any failure.
            return 0.0
        if call.client in ("post", "grpc"):  # It is retried only if it was certainly not sent.
            return 1 - working / (len(results) - results.count({REFUSED}))
        return 1 - working / len(results)

    def has_stable_instance(self, call: Call) -> bool:
        """Return True if a stable instance worked throughout a call."""
        return {""} in self._results_during(call)

    def _results_during(self, call: Call) -> list[set[str]]:
        """Return the errors of each address, with "" for a success.

        All overlapping calls count. A single one could begin just before a fault, or succeed only
        because it was still waiting when the fault was repaired.
        """
        errors: defaultdict[str, set[str]] = defaultdict(set)
        calls = self._calls[call.service]
        first = bisect_left(calls, call.began - _MARGIN_S - self._longest_s, key=_BEGAN)
        for other in calls[first : bisect_right(calls, call.ended + _MARGIN_S, key=_BEGAN)]:
            if call.began - _MARGIN_S <= other.ended:
                errors[other.host].add(other.error)
        return list(errors.values())


def _missing_calls(calls: Sequence[Call], uptime_s: float) -> Iterator[str]:
    needed = max(1, int(uptime_s / INTERVAL_S * _CALLS_MIN))
    for service in SERVICES:
        own = [call for call in calls if call.service == service]
        count = len(own) // max(1, len({call.host for call in own}))
        if count < needed:
            yield f"only {count} calls to {service} were made, but {needed} are needed."
        elif all(call.error for call in own):
            yield f"no call to {service} succeeded."


def _excess_failures(calls: Sequence[Call], control: _Control, began: float) -> Iterator[str]:
    risks = {call: control.risk(call) for call in calls}
    failed = [call for call in calls if call.error and not risks[call]]
    allowed = AGENT_FAILURES_MAX * sum(call.client in AGENT_CLIENTS for call in calls)
    if len(failed) > allowed:
        yield f"the control survived {_describe(failed, began)}"
    for service in SERVICES:
        risky = [call for call in calls if call.service == service and risks[call]]
        failed = [call for call in risky if call.error]
        if failed and _is_excess(len(failed), len(risky), risk := fmean(map(risks.get, risky))):
            yield (
                f"the control would fail about {risk * len(risky):.0f} calls instead of "
                f"{_describe(failed, began)}"
            )


def _reveals_canary(call: Call) -> bool:
    return bool(call.error) and call.service == "orders" and call.version == CANARY


def _late_canary_failures(
    calls: Sequence[Call], control: _Control, began: float, ended: float
) -> Iterator[str]:
    failed = [call for call in calls if _reveals_canary(call) and control.has_stable_instance(call)]
    if failed:
        revealed = failed[0].began + REVEAL_S
        late = [call for call in failed if call.began > revealed]
        if late and len(late) > RETESTS_MAX * math.ceil((ended - revealed) / REVEAL_S):
            yield f"the faulty canary was known, but caused {_describe(late, began)}"


def _excess_shares(
    calls: Sequence[Call], control: _Control, expected: Expectations, began: float
) -> Iterator[str]:
    for service, share in expected.canary_shares.items():
        served = [
            call
            for call in calls
            if call.service == service and call.version and control.has_stable_instance(call)
        ]
        starts = range(len(served) - _SHARE_WINDOW + 1)
        for window in *(served[start:][:_SHARE_WINDOW] for start in starts), served:
            canary = [call for call in window if call.version == CANARY]
            is_unweighted = share > 0 and any(call.client == "dns" for call in window)
            if _is_excess(len(canary), len(window), _DNS_SHARE if is_unweighted else share):
                yield (
                    f"version {CANARY} of {service} has a share of {share:.0%}, but got "
                    f"{len(canary)} of {len(window)} calls from {canary[0].began - began:.1f} s."
                )
                break


def _is_excess(count: int, trials: int, probability: float) -> bool:
    """Return True if chance cannot explain this many events. This is a binomial test."""
    tail = sum(
        math.comb(trials, events) * probability**events * (1 - probability) ** (trials - events)
        for events in range(count, trials + 1)
    )
    return tail < _UNLIKELY


def _describe(failed: Sequence[Call], began: float) -> str:
    reasons = Counter(f"{call.service} ({call.error[:120]})" for call in failed)
    return (
        f"{len(failed)} failed calls from {failed[0].began - began:.1f} s to "
        f"{failed[-1].began - began:.1f} s: "
        + ", ".join(f"{count} to {reason}" for reason, count in reasons.most_common(3))
    )
