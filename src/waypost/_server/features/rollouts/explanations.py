"""Describe the state and the decisions of a rollout to people."""

from math import ceil
from shlex import quote
from typing import Final

from msgspec.structs import asdict

from waypost._base.protocol.reports.failures import FailureCount
from waypost._base.protocol.reports.statuses import UNKNOWN
from waypost._base.protocol.reports.traffic import OVERDUE_S, upper_bound_s
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import RolloutStatus, VersionFigures, VersionShare
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.features.rollouts.comparison import NO_ROUTE_STATUSES
from waypost._server.features.rollouts.evidence import Failures, Signal
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.features.rollouts.witnesses import Witnesses
from waypost._server.features.traffic.sums import Sums
from waypost.model._limits import RULE_ITEMS_MAX
from waypost.model._names import command_argument

_SUSPICIONS: Final[dict[Signal, str]] = {
    "errors": "may fail more often than the old version",
    "overdue": "may hang more often than the old version",
    "no_route": "may have lost a route",
    "client_errors": "may return more client errors than the old version",
    "redirects": "may redirect more calls than the old version",
}

# A status shows a figure that is not under suspicion only if the canary's rate is more than this
# many times the old version's.
_NOTABLE_RATIO: Final = 1.25


def describe(signal: Signal, version: str, new: Sums, old: Sums) -> str:
    """Return the reason for a rollback, with the figures of the side that has proved the fault."""
    reporters = f" Reported by: {', '.join(new.reporter_kinds)}." if new.reporter_kinds else ""
    return f"Version {version} {_describe_fault(signal, new, old)}{reporters}"


def _describe_fault(signal: Signal, new: Sums, old: Sums) -> str:
    """Describe a fault in words that follow the name of the version."""

    def against(new_count: float, old_count: float) -> str:
        return (
            f"That happened in {new_count:,.0f} of {new.requests:,.0f} calls, "
            f"against {old_count:,.0f} of {old.requests:,.0f}."
        )

    if signal == "errors":
        return _describe_errors(new, old)
    if signal == "no_route":
        status = _most_frequent_no_route(new)
        figures = against(new.statuses.get(status, 0), old.statuses.get(status, 0))
        # A verdict must not name the route. See ``failing_routes``.
        return (
            f"may have lost a route, because it responds with {status}. {figures} "
            f"To find the route, search the access log of the version or a caller for {status}."
        )
    if signal == "client_errors":
        figures = against(new.client_errors, old.client_errors)
        return f"returns many more client errors than the old version. {figures}"
    if signal == "redirects":
        return f"responds to most calls with a redirect. {against(new.redirects, old.redirects)}"
    if signal == "overdue":
        return f"hangs more often than the old version. {_describe_overdue(new, old)}"
    return _describe_slowness(signal, new, old)


def _most_frequent_no_route(new: Sums) -> str:
    return max(NO_ROUTE_STATUSES, key=lambda label: new.statuses.get(label, 0))


def _describe_overdue(new: Sums, old: Sums) -> str:
    return (
        f"{new.overdue:,.0f} of its calls had no response after {OVERDUE_S} s, "
        f"against {old.overdue:,.0f}."
    )


def _describe_errors(new: Sums, old: Sums) -> str:
    why = (
        f"fails more often than the old version. {new.errors:,.0f} of its "
        f"{new.requests:,.0f} calls failed, against {old.errors:,.0f} of {old.requests:,.0f}."
    )
    if new.errors:
        most_frequent = next(iter(new.by_status()))
        if most_frequent != UNKNOWN:
            why += f" The most frequent status was {most_frequent}."
    return why


def _percentiles(signal: Signal, new: Sums, old: Sums) -> str:
    """Compare the percentile that a signal of slowness is about, or return "" if it is unknown."""
    percentile = {"tail": 99, "wide_tail": 97}.get(signal, 90)
    new_ms = _quantile_ms(new, percentile / 100)
    old_ms = _quantile_ms(old, percentile / 100)
    if new_ms is None or old_ms is None:
        return ""
    return f"Its p{percentile} was {new_ms:,g} ms, against {old_ms:,g} ms."


def _describe_slowness(signal: Signal, new: Sums, old: Sums) -> str:
    why = f"is slower than the old version. {_percentiles(signal, new, old)}".strip()
    if signal == "cold":
        why += " If it only needs time to warm up, set warm_up in the rollout's plan."
    return why


def describe_evidence(suspicion: Signal | None, new: Sums, old: Sums) -> str:
    """Return the figures that lean against a running canary, or else that of its failed calls."""

    def leans(signal: Signal, new_count: float, old_count: float) -> bool:
        is_higher = new_count * max(old.requests, 1) > _NOTABLE_RATIO * old_count * new.requests
        return signal == suspicion or is_higher

    def against(event: str, new_count: float, old_count: float) -> str:
        return (
            f"{new_count:,.0f} of its {new.requests:,.0f} calls {event}, "
            f"against {old_count:,.0f} of {old.requests:,.0f}."
        )

    sentences = list[str]()
    if suspicion == "no_route":
        status = _most_frequent_no_route(new)
        counts = new.statuses.get(status, 0), old.statuses.get(status, 0)
        sentences.append(against(f"got the status {status}", *counts))
    elif leans("client_errors", new.client_errors, old.client_errors):
        sentences.append(against("got a client error", new.client_errors, old.client_errors))
    if suspicion == "redirects":
        sentences.append(against("were redirected", new.redirects, old.redirects))
    if leans("overdue", new.overdue, old.overdue):
        sentences.append(_describe_overdue(new, old))
    if suspicion and suspicion not in _SUSPICIONS and (slow := _percentiles(suspicion, new, old)):
        sentences.append(slow)

    if not sentences or leans("errors", new.errors, old.errors):
        sentences.insert(0, against("failed", new.errors, old.errors))
    return " ".join(sentences)


def describe_failures(version: str, failures: Failures) -> str:
    """Return the reason for rejecting a version that has failed most calls of a witness."""
    why = f"Version {version} failed {_out_of(failures.new)} calls"
    if not failures.old.calls:
        return f"{why}, and the old version had no calls to compare with."
    return f"{why}, against {_out_of(failures.old)} for the old version."


def describe_repair(version: str, failures: Failures) -> str:
    """Return the reason for accepting a version before its holds have ended."""
    return (
        f"Version {version} was accepted at once, because the old version failed "
        f"{_out_of(failures.old)} calls, against {_out_of(failures.new)}."
    )


def _out_of(count: FailureCount) -> str:
    return f"{count.failed:,} of {count.calls:,}"


def describe_suspicion(signal: Signal, version: str) -> str:
    """Return the fault that the evidence suggests, as a sentence without its period."""
    return f"Version {version} {_SUSPICIONS.get(signal, 'may be slower than the old version')}"


def coverage(plan: RolloutPlan, witnesses: Witnesses, seen: Sums) -> str:
    """List the figures that were compared, and those that could not be seen."""
    reporters = set(seen.reporter_kinds)
    latencies = [comparison.latency for comparison in witnesses.latency_comparisons]
    if not witnesses.has_compared_providers:
        reporters.discard("provider")

    # Latency is compared between calls on the same path, which is a pair of zones, if possible.
    on_same_path = sum(latency.same_path_count for latency in latencies)
    on_other_paths = sum(latency.other_path_count for latency in latencies)
    compared = ["errors"]
    unseen = list[str]()
    # The reporters "grpc" (gRPC's load reports) and "tcp" (TCP proxies) report no statuses.
    if reporters - {"grpc", "tcp"}:
        compared.append("client errors")
    else:
        unseen.append("client errors")

    if not on_same_path and not on_other_paths:
        unseen.append("latency")
    else:
        compared.append("latency")
        if on_other_paths > on_same_path:
            unseen.append("latency within one zone")
        # Percentiles are tested only for instances that have warmed up.
        if any(latency.warm_count for latency in latencies):
            compared.append("slowest calls")
        else:
            unseen.append("slowest calls")
    compared.append("restarts")
    if plan.check_url:
        compared.append("external check")

    if "provider" not in reporters:
        unseen.append("callers that do not report")
    elif reporters == {"provider"}:
        unseen.append("calls that do not reach a provider")

    text = f"Compared: {', '.join(compared)}."
    return f"{text} Not seen: {', '.join(unseen)}." if unseen else text


def status_of(service: str, rule: RoutingRule, fleet: Fleet) -> RolloutStatus:
    """Return the status of a rule's rollout, without the figures that only ``Progress`` has."""
    rollout = rule.rollout
    assert rollout is not None
    version = rollout.version
    shares = _listed_shares(rule, fleet)

    waiting = ""
    warning = ""
    if rollout.state == "running" and not rollout.has_begun:
        waiting = f"Version {version} has not registered. Start it, or check its spelling."
    shares.setdefault(version, 0)
    if shares[version] and version in rule.rejected:
        why = _why_share(version, shares[version], rule, fleet)
        warning = (
            f"Version {version} was rejected, but gets calls. {why} Deploy another version, or "
            "accept this one with "
            f"'waypost rollout promote {command_argument(service)} {quote(version)}'."
        )

    return RolloutStatus(
        **asdict(rollout.plan),
        service=service,
        version=version,
        state=rollout.state,
        label=rollout.label,
        why=rollout.why,
        waiting=waiting,
        warning=warning,
        step=rollout.step,
        has_begun=rollout.has_begun,
        shares=shares,
        started_ms=rollout.started_ms,
        hold_left_ms=0,
        decided_by=rollout.decided_by,
    )


def versions_of(rule: RoutingRule, fleet: Fleet) -> list[VersionShare]:
    """Return the running versions with the largest shares, and the reason for each share."""
    shares = _listed_shares(rule, fleet)
    return [
        VersionShare(
            version=version,
            verdict=rule.verdict_on(version),
            healthy=fleet.healthy[version],
            share=share,
            why=_why_share(version, share, rule, fleet),
            is_unmeasured=version in rule.unmeasured,
        )
        for version, share in shares.items()
    ]


def _listed_shares(rule: RoutingRule, fleet: Fleet) -> dict[str, float]:
    """Return a bounded number of shares, because each instance can have its own version."""
    shares = fleet.shares(rule)
    # The versions that are not accepted are kept first, and then those with the largest shares.
    ranked = sorted(shares, key=lambda version: (rule.accepts(version), -shares[version]))
    first = ranked[:RULE_ITEMS_MAX]
    return {version: shares[version] for version in sorted(first)}


def _why_share(version: str, share: float, rule: RoutingRule, fleet: Fleet) -> str:
    """Explain a version's share of the calls.

    Without a split or a canary, calls "follow the instances": a version with 2 of 10 instances gets
    20%.
    """
    if not fleet.running[version]:
        return "It has no usable instance."
    if rule.shares.get(version) or (rule.shares and not share):
        return f"The split gives it {rule.shares.get(version, 0):g}%."
    if rule.shares:
        return "No version with a share of the split has a usable instance."

    if share == 100 and not rule.accepts(version):
        return "No accepted version has a usable instance."
    if version in rule.rejected:
        return "A rejected version gets calls only if no other version has a usable instance."

    if rule.rollout and version == rule.canary:
        step = rule.rollout.plan.steps[rule.rollout.step]
        if share > round(step, 2):
            return f"It gets more than its step of {step:g}%, because old instances have gone."
        if share < round(step, 2):
            return "A canary never gets more than its share of the healthy instances."
        return f"Step {rule.rollout.step + 1} of its rollout allows {share:g}%."

    if not share:
        return "Its instances are suspect, and another version has healthy ones."
    if rule.canary:
        return "The accepted versions share the remaining calls."
    return "Calls follow the instances."


def figures_of(sums: Sums) -> VersionFigures:
    return VersionFigures(
        requests=round(sums.requests),
        errors=round(sums.errors),
        p50_ms=_quantile_ms(sums, 0.5),
        p90_ms=_quantile_ms(sums, 0.9),
        sources=tuple(sums.reporter_kinds),
        unaccounted=sums.unaccounted_share,
    )


def _quantile_ms(sums: Sums, quantile: float) -> float | None:
    bucket = sums.quantile_bucket(quantile)
    if bucket is None or sums.hides_calls:
        return None

    latency_ms = upper_bound_s(ceil(bucket)) * 1000
    return float(f"{latency_ms:.2g}")  # Two significant digits.
