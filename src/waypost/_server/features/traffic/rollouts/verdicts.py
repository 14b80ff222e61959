"""Describe the state and the decisions of a rollout to people."""

from math import ceil
from typing import Final

from msgspec.structs import asdict

from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.rollouts import RolloutStatus, VersionFigures
from waypost._protocol.routing import RoutingRule
from waypost._protocol.statuses import UNKNOWN
from waypost._protocol.traffic import OVERDUE_S, upper_bound_s
from waypost._server.features.traffic.rollouts.comparison import NO_ROUTE_STATUSES, Signal
from waypost._server.features.traffic.rollouts.transitions import final_shares
from waypost._server.features.traffic.rollouts.witnesses import Witnesses
from waypost._server.features.traffic.sums import Sums

UNREPORTED: Final = (
    "No consumer or provider reports traffic. Call the service from Python or through xDS, add the "
    "server hook to its providers, or pass a gateway's access log to 'waypost report'."
)
UNCONFIRMED: Final = (
    "Only consumers that did not call the service before the rollout report traffic. Name them "
    "with --witness, or add the server hook to the providers."
)
UNWITNESSED: Final = (
    "None of the named witnesses reports traffic. Check the names in 'waypost top', and that these "
    "consumers are calling the service."
)
PAUSED: Final = "An operator paused the rollout."
DISPUTED: Final = (
    "One tenant reports that the new version is worse, but other callers contradict it. The "
    "tenant's consumers no longer use the new version. Abort the rollout, or resume it to ignore "
    "the tenant."
)


def one_sided(silent: str) -> str:
    """Return the problem that only one version's calls are reported, and its fix."""
    return (
        f"No calls to {silent} are reported, so the versions cannot be compared. Add the server "
        "hook to both versions, and check that no consumer filters by version."
    )


def describe(signal: Signal, version: str, new: Sums, old: Sums) -> str:
    """Return the reason for a rollback, with the figures of the side that has proved the fault."""

    def against(new_count: float, old_count: float) -> str:
        return (
            f"In this step, that happened in {new_count:,.0f} of {new.requests:,.0f} calls, "
            f"against {old_count:,.0f} of {old.requests:,.0f}."
        )

    if signal == "errors":
        why = (
            f"fails more often than the old version. In this step, {new.errors:,.0f} of its "
            f"{new.requests:,.0f} calls failed, against {old.errors:,.0f} of {old.requests:,.0f}."
        )
        if new.errors and (status := next(iter(new.by_status()))) != UNKNOWN:
            why += f" The most frequent status was {status}."
    elif signal == "no_route":
        status = max(NO_ROUTE_STATUSES, key=lambda each: new.statuses.get(each, 0))
        counts = new.statuses.get(status, 0), old.statuses.get(status, 0)
        why = f"may have lost a route, because it responds with {status}. {against(*counts)}"
    elif signal == "client_errors":
        why = "returns many more client errors than the old version. "
        why += against(new.client_errors, old.client_errors)
    elif signal == "overdue":
        why = (
            f"hangs more often than the old version. In this step, {new.overdue:,.0f} of its calls "
            f"had no response after {OVERDUE_S} s, against {old.overdue:,.0f}."
        )
    else:
        percent = {"tail": 99, "wide_tail": 97}.get(signal, 90)
        why = "is slower than the old version."
        new_ms, old_ms = _quantile_ms(new, percent / 100), _quantile_ms(old, percent / 100)
        if new_ms is not None and old_ms is not None:
            why += f" In this step, its p{percent} was {new_ms:,g} ms, against {old_ms:,g} ms."
        if signal == "cold":
            why += " If it only needs time to warm up, use --warm-up."
    sources = f" Reported by: {', '.join(new.sources)}." if new.sources else ""
    return f"Version {version} {why}{sources}"


def coverage(plan: RolloutPlan, witnesses: Witnesses, seen: Sums) -> str:
    """List the figures that were compared, and those that could not be seen."""
    sources, comparisons = set(seen.sources), witnesses.comparisons
    if not witnesses.has_compared_providers:
        sources.discard("provider")
    near, distant = sum(c.near for c in comparisons), sum(c.distant for c in comparisons)
    compared, unseen = ["errors"], list[str]()
    # Load reports have neither statuses nor durations.
    (compared if sources - {"grpc"} else unseen).append("client errors")
    if not near + distant:
        unseen.append("latency")
    else:
        compared.append("latency")
        if distant > near:
            unseen.append("latency within one zone")
        has_tail = any(each.warm for each in comparisons)
        (compared if has_tail else unseen).append("slowest calls")
    compared += ["restarts", *["external check"] * bool(plan.check_url)]
    if "provider" not in sources:
        unseen.append("callers that do not report")
    elif sources == {"provider"}:
        unseen.append("calls that do not reach a provider")
    text = f"Compared: {', '.join(compared)}."
    return f"{text} Not seen: {', '.join(unseen)}." if unseen else text


def status_of(service: str, rule: RoutingRule, now_ms: int) -> RolloutStatus:
    """Return the status of a rule's rollout, without the figures that only ``Progress`` has."""
    rollout = rule.rollout
    assert rollout is not None
    return RolloutStatus(
        **asdict(rollout.plan),
        service=service,
        version=rollout.version,
        state=rollout.state,
        why=rollout.why,
        warning=rollout.warning,
        step=rollout.step,
        has_begun=rollout.has_begun,
        shares=rule.shares if rule.has_shares else dict(final_shares(rollout)),
        started_ms=rollout.started_ms,
        hold_left_ms=0,
        deadline_left_ms=max(0, rollout.ends_ms - now_ms) if rollout.is_active else 0,
        disputed_by=rollout.disputed_by,
        decided_by=rollout.decided_by,
    )


def figures_of(sums: Sums) -> VersionFigures:
    """Return the figures that a status shows for one version."""
    return VersionFigures(
        round(sums.requests),
        round(sums.errors),
        _quantile_ms(sums, 0.5),
        _quantile_ms(sums, 0.9),
        tuple(sums.sources),
        sums.unaccounted_share,
    )


def _quantile_ms(sums: Sums, quantile: float) -> float | None:
    bucket = sums.quantile_bucket(quantile)
    return None if bucket is None else float(f"{upper_bound_s(ceil(bucket)) * 1000:.2g}")
