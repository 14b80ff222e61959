"""Decide whether a deployment has kept Waypost's promises.

The *control* is a consumer with a fixed list of addresses. An operator edits that list for each
deploy, but not during a fault. The list also has every provider that the compared consumer has
reached. The deployment knows when each provider was down, so the control needs no calls of its own.
"""

import gc
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from typing import Final, NamedTuple

from tests.virtual.deployment import Deployment, Fault, advance
from tests.virtual.programs import (
    CHECK_INTERVAL_S,
    Agent,
    Call,
    ConsulProvider,
    Consumer,
    Issuer,
    Node,
    Program,
    Provider,
    PythonConsumer,
    PythonProvider,
)

_RECOVERY_S: Final = 30.0
"""How long a fault may have effects after its repair. It covers the clients' longest backoff."""
_HEAL_S: Final = 360
"""How long the deployment may take to heal. It is far longer than any backoff."""
_QUIET_S: Final = 5.0
"""How long all calls must have succeeded for the deployment to count as healed."""
_KEPT_S: Final = 11.0
"""How long a silent provider is kept at least: two leases of an agent, since its last report."""
_ELECTION_S: Final = 10.0
"""How long a node may need to rejoin the others after a fault."""
_START_S: Final = 1.0
"""A program opens its ports within this time of its start."""
_TIMEOUTS_UNTIL_EJECTION: Final = 4
"""Three timeouts in a row eject a provider, and one more call may have begun by then."""
_TIMEOUTS_PER_RETURN: Final = 2
"""One timeout ejects a provider again, and one more call may have begun by then."""
_EJECTED_S: Final = 20
"""The duration of the first ejection. Each further one lasts twice as long as the previous one."""


class Finding(NamedTuple):
    """A broken promise."""

    rule: str
    details: str
    limit: str = ""
    """The known limit that explains the finding, if any. design/virtual-time.md lists them."""

    def __str__(self) -> str:
        limit = self.limit and f" This is a known limit: {self.limit}."
        return f"{self.rule}: {self.details}{limit}"


async def verify(deployment: Deployment) -> None:
    """Wait until the deployment has healed, and fail on any finding, even with a known limit."""
    findings = await judge(deployment)
    assert not findings, "\n".join(map(str, findings[:10]))


async def judge(deployment: Deployment, heal_s: int = _HEAL_S) -> list[Finding]:
    """Wait until the deployment has healed, and return the findings of the whole run."""
    unrepaired = [each for each in deployment.faults if each.ended_s == math.inf]
    assert not unrepaired, f"{unrepaired} has not ended. Leave its block normally first."
    for _ in range(heal_s):
        await advance(1)
        if not (defects := list(_defects(deployment))):
            break
    gc.collect()  # A task reports an unretrieved exception only when it is collected.
    return [
        *(Finding("exception", error) for error in deployment.world.errors),
        *(Finding("not healed", defect) for defect in defects),
        *_failed_requests(deployment),
        *_false_drains(deployment),
        *_failed_calls(deployment),
        *_missed_ejections(deployment),
    ]


def count_calls(deployment: Deployment) -> Counter[str]:
    """Count the calls of each kind of consumer, under keys such as "dns.failed".

    "calls" stops at the planned end, so that it does not grow with the time for healing. "failed"
    and "misdirected" cover the whole run, so that they hide no late harm.
    """
    counts = Counter[str]()
    for consumer in deployment.of(Consumer):
        kind = consumer.name.partition("-")[0]
        for call in consumer.calls:
            counts[f"{kind}.calls"] += call.began_s < deployment.planned_end_s
            counts[f"{kind}.failed"] += bool(call.error)
            counts[f"{kind}.misdirected"] += call.is_misdirected
    return counts


def _defects(deployment: Deployment) -> Iterator[str]:
    if unready := [each for each in deployment.programs if not each.is_ready]:
        yield f"{unready} did not become ready."
        return
    agents = [p for fault in deployment.faults for p in fault.programs if isinstance(p, Agent)]
    lost = {each.machine for each in agents if each not in deployment.programs}
    for node in deployment.nodes:
        for failure in node.failures():
            if lost.isdisjoint(re.findall(r"[\w-]+", failure)):  # A lost agent is a real error.
                yield f"Node {node} reports: {failure}"
        for service in sorted({each.service for each in deployment.all_providers}):
            listed = node.instances(service)
            if listed != {each.address for each in deployment.providers(service)}:
                yield f"Node {node} lists {service} at {sorted(listed)}."
    since_s = deployment.world.elapsed_s - _QUIET_S
    for consumer in deployment.of(Consumer):
        recent = [call for call in consumer.calls if call.ended_s > since_s]
        yield from (str(call) for call in recent if call.error or call.is_misdirected)
        if {call.service for call in recent} != set(consumer.services):
            yield f"The calls of {consumer} do not end."


def _faults(deployment: Deployment, from_s: float, until_s: float) -> list[Fault]:
    return [f for f in deployment.faults if f.began_s <= until_s and from_s <= f.ended_s]


def was_disturbed(deployment: Deployment, since_s: float) -> bool:
    """Return True if a fault may have had an effect since some time."""
    return bool(_faults(deployment, since_s - _RECOVERY_S, math.inf))


def _failed_requests(deployment: Deployment) -> Iterator[Finding]:
    """Require that the operator's requests survive the loss of one other node."""
    for node, began_s, ended_s, error, needs_all in deployment.failed_requests:
        faults = _faults(deployment, began_s - _ELECTION_S, ended_s)
        lost = {each for fault in faults for each in fault.programs if isinstance(each, Node)}
        if len(lost) < (1 if needs_all else 2) and node not in lost:
            yield Finding("failed request", f"Node {node} responded at {ended_s:.3f} s: {error!r}")


def _false_drains(deployment: Deployment) -> Iterator[Finding]:
    """Require that a drain overlooks only the consumers that had lost their connections."""
    for consumer, provider, at_s, was_counted in deployment.missed_drains:
        faults = _faults(deployment, 0, at_s)
        if was_counted or all(_recovered_s(each, [consumer]) < at_s for each in faults):
            yield Finding("false drain", f"{consumer} may still call {provider} at {at_s:.3f} s.")


def _failed_calls(deployment: Deployment) -> Iterator[Finding]:
    for consumer in deployment.of(Consumer):
        for call in consumer.calls:
            if call.error and (working := _better_choices(deployment, call)):
                details = f"{call}, although {working} worked."
                yield Finding("worse than the control", details, _limit(deployment, call, working))


def _missed_ejections(deployment: Deployment) -> Iterator[Finding]:
    """Bound a Python consumer's timeouts at a silent provider, although the control has more."""
    for consumer, fault in product(deployment.of(PythonConsumer), deployment.faults):
        for provider in filter(fault.stops, deployment.all_providers):
            for calls in _timeouts(deployment, consumer, provider, fault):
                elapsed_s = calls[-1].began_s - calls[0].began_s
                returns = int(math.log2(1 + elapsed_s / _EJECTED_S))
                allowed = _TIMEOUTS_UNTIL_EJECTION + returns * _TIMEOUTS_PER_RETURN
                if len(calls) > allowed:
                    times = ", ".join(f"{each.began_s:.0f}" for each in calls)
                    details = f"{consumer} timed out at {provider} over {allowed} times: {times} s."
                    yield Finding("missed ejection", details)


def _timeouts(
    deployment: Deployment, consumer: Consumer, provider: Provider, fault: Fault
) -> Iterable[list[Call]]:
    """Return the timeouts that only one provider explains, and that another could have avoided.

    A call counts only if it began after the previous timeout, so the rate of calls does not matter.
    Each further fault starts a new list, because it may end an ejection or restart the consumer.
    """
    others = [consumer, *(p for p in deployment.all_providers if p.service == provider.service)]
    others.remove(provider)
    if not _may_be_ejected(deployment, provider, fault):
        return []
    lists, last_s, has_choice = defaultdict[int, list[Call]](list), fault.began_s, False
    for call in consumer.calls:
        if call.service != provider.service or not fault.began_s <= call.began_s < fault.ended_s:
            continue
        if not call.error:
            has_choice = True
        elif "Timeout" in call.error and call.began_s >= last_s:
            if has_choice and not any(_was_down(deployment, each, call) for each in others):
                lists[len(_faults(deployment, 0, call.began_s))].append(call)
            last_s, has_choice = call.ended_s, False
    return lists.values()


def _may_be_ejected(deployment: Deployment, provider: Provider, fault: Fault) -> bool:
    """Return True if an ejection leaves half of the providers in use, counting the lost ones."""
    providers = [each for each in deployment.all_providers if each.service == provider.service]
    lost = [each for each in providers if each.is_lost and each.stopping_s < fault.ended_s]
    working = [each for each in providers if each.stopping_s >= fault.ended_s]
    return not lost or 2 * (len(working) - 1) >= len(working) + len(lost)


def _better_choices(deployment: Deployment, call: Call) -> list[Provider]:
    """Return the working providers of the control, unless its call could have failed too."""
    during = _faults(deployment, call.began_s, call.ended_s)
    if any(each.kind == "pause" and call.consumer in each.programs for each in during):
        return []
    edited_s = _last_edit_s(deployment, call)
    known = [
        each
        for each in deployment.all_providers
        if each.service == call.service and each.removed_s > edited_s
    ]
    failing = [
        each
        for each in known
        if each.error_rate or each.removed_s < call.ended_s or _was_down(deployment, each, call)
    ]
    # All attempts share the caller's timeout, which a request to a silent provider uses up.
    may_repeat = call.method == "GET" and not call.error.startswith("ReadTimeout")
    is_retried = isinstance(call.consumer, PythonConsumer) and may_repeat
    tried = [each for each in failing if call.host in (each.address, call.service)]
    if len(tried) > is_retried and not call.found_none:
        return []
    reached = {each.provider for each in call.consumer.calls if each.ended_s < call.began_s}
    listed = [each for each in known if each.added_s <= edited_s or each.name in reached]
    return [each for each in listed if each not in failing and call.ended_s < each.stopping_s]


def _last_edit_s(deployment: Deployment, call: Call) -> float:
    """Return the last time before a call at which its consumer could follow the deploys."""
    programs = [call.consumer, *(p for p in deployment.all_providers if p.service == call.service)]
    edited_s = call.began_s
    for fault in reversed(deployment.faults):
        if fault.began_s <= edited_s <= _recovered_s(fault, programs):
            edited_s = fault.began_s
    return edited_s


def _recovered_s(fault: Fault, programs: Sequence[Program]) -> float:
    """Return the time until which a fault can keep one of the programs from the registry."""
    nodes = sum(isinstance(each, Node) for each in fault.programs)
    if nodes > 1 or any(_silences(fault, each) for each in programs):
        return fault.ended_s + _RECOVERY_S
    return fault.ended_s + _ELECTION_S if nodes else -math.inf


def _was_down(deployment: Deployment, program: Program, call: Call) -> bool:
    faults = _faults(deployment, call.began_s - _START_S, call.ended_s)
    return any(each.stops(program) for each in faults)


def _limit(deployment: Deployment, call: Call, working: Sequence[Provider]) -> str:
    """Return the name of the known limit that explains a failed call, or ""."""
    agents = [each for each in deployment.neighbors([call.consumer]) if isinstance(each, Agent)]
    if call.found_none and any(_was_down(deployment, each, call) for each in agents):
        return "the consumer's agent is down"
    limits = [
        _limit_of_return(deployment, call, each) or _limit_of_eviction(deployment, call, each)
        for each in working
    ]
    return limits[0] if all(limits) else ""


def _limit_of_return(deployment: Deployment, call: Call, provider: Provider) -> str:
    """Explain why a consumer does not know that a provider is running again."""
    faults = _faults(deployment, _last_edit_s(deployment, call), call.ended_s)
    if not (downtimes := [each for each in faults if each.stops(provider)]):
        return ""
    last = downtimes[-1]
    is_checked = isinstance(provider, ConsulProvider) and last.kind not in ("restart", "hang")
    if is_checked and call.began_s < last.ended_s + 2 * CHECK_INTERVAL_S:
        return "a provider has returned since its last check"
    if any(each is not last for each in _outages(deployment, call, provider, call.consumer)):
        return "a provider returns during an outage"
    return ""


def _limit_of_eviction(deployment: Deployment, call: Call, provider: Provider) -> str:
    """Explain the loss of a provider that was silent while another one could replace it."""
    was_replaceable = any(
        max(fault.began_s + _KEPT_S, other.added_s)
        < min(call.ended_s, other.stopping_s, _recovered_s(fault, [provider]))
        for fault in _faults(deployment, _last_edit_s(deployment, call), call.ended_s)
        if _silences(fault, provider) and not fault.stops(provider)
        for other in deployment.all_providers
        if other.service == call.service and not _silences(fault, other)
    )
    return "a suspect instance was evicted beside a healthy one" if was_replaceable else ""


def _outages(deployment: Deployment, call: Call, *programs: Program) -> list[Fault]:
    """Return the recent faults that can have kept one of the programs from the registry."""
    faults = _faults(deployment, 0, call.ended_s)
    return [each for each in faults if call.began_s <= _recovered_s(each, programs)]


def _silences(fault: Fault, program: Program) -> bool:
    """Return True if a fault can keep a program from the registry, although the nodes are up."""
    has_login = isinstance(program, PythonProvider | PythonConsumer)
    return fault.kind != "hang" and any(
        each.machine == program.machine or (has_login and isinstance(each, Issuer))
        for each in fault.programs
    )
