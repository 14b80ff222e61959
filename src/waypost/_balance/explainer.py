"""Builds the ``Choice`` that explains a pick, from the current state of a pool."""

from collections.abc import Iterable, Sequence

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.explanation import Candidate, Choice
from waypost._balance.latency import Latency
from waypost._balance.least_response_time import LeastResponseTime
from waypost._balance.refusal import why_unfit
from waypost._balance.routing import Routing
from waypost._net.host_port import join_host_port
from waypost.model import is_pickable


def explain_pick(
    chosen: TrackedEndpoint | None,
    *,
    usable: Iterable[TrackedEndpoint],
    known: Sequence[TrackedEndpoint],
    policy_name: str,
    routing: Routing,
    latency: Latency,
) -> Choice:
    """Describe every instance of a pool, and the most recent pick.

    Args:
        chosen: The endpoint that was picked, or None if the pick failed.
        usable: The endpoints that could get calls when the pool was last rebuilt.
        known: All endpoints, including the unhealthy ones.
        policy_name: The name of the pool's policy.
        routing: The pool's groups of instances.
        latency: The pool's latency estimates.
    """
    in_use = {endpoint for endpoint in usable if not endpoint.is_withdrawn}
    average_cost = latency.unit()

    def describe(endpoint: TrackedEndpoint) -> Candidate:
        if endpoint in in_use:
            why_excluded = routing.why_unused(endpoint)
        else:
            why_excluded = why_unfit(endpoint.record)
        return Candidate(
            id=endpoint.id,
            address=join_host_port(endpoint.instance.host, endpoint.instance.port),
            share=0.0 if why_excluded else endpoint.share,
            why=why_excluded or endpoint.why,
            in_flight=endpoint.in_flight,
            slowness=endpoint.cost / average_cost,
            load_weight=endpoint.load_weight,
        )

    # A healthy instance that is not in use has arrived since the last rebuild, and is left out.
    listed = [
        endpoint for endpoint in known if endpoint in in_use or not is_pickable(endpoint.record)
    ]
    compared = _compared_with(chosen, routing)

    versions = routing.versions
    version_share = None
    if versions and chosen:
        version_share = versions.split.shares.get(chosen.instance.version, 0)

    return Choice(
        policy=policy_name,
        chosen=None if chosen is None else describe(chosen),
        compared=tuple(map(describe, compared)),
        candidates=tuple(map(describe, listed)),
        usual_ms=latency.usual_ns / 1e6,
        version_share=version_share,
    )


def _compared_with(chosen: TrackedEndpoint | None, routing: Routing) -> list[TrackedEndpoint]:
    """Return the distinct endpoints that the policy compared for a pick, if they are known."""
    policy = routing.group_of(chosen).policy if chosen else None
    if not isinstance(policy, LeastResponseTime):
        return []

    compared = policy.compared
    if chosen not in compared:  # Another thread's pick has overwritten the comparison.
        return []
    return list(dict.fromkeys(compared))
