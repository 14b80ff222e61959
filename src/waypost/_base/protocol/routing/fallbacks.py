"""Finds out whether a drain sends the calls of a service where they are not meant to go."""

from typing import Final, Literal

import msgspec

from waypost._base.protocol.routing.offers import Offers
from waypost._base.protocol.routing.preference import REJECTED, is_intended, tier_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import ServiceName

_PROBLEMS: Final = {
    "none": "{} has no healthy instance left. Start another one",
    "rejected": "All calls to {} now go to a rejected version ({}). Start an accepted version",
    "unshared": "All calls to {} now go to a version without a share ({}). Change the split",
    "canary": "All calls to {} now go to the canary ({}). Start an accepted version",
}


class Fallback(msgspec.Struct, frozen=True):
    """Where the calls to a service go when it lacks the instances that are meant for them."""

    kind: Literal["", "none", "rejected", "unshared", "canary"]
    """Empty if it lacks none. With ``none``, no healthy instance gets calls.

    Otherwise, all calls go to rejected versions, to versions without a share, or to the canary.
    """
    versions: list[str]
    """The versions that get those calls."""


NO_FALLBACK: Final = Fallback("", [])


def fallback_of(offers: Offers, rule: RoutingRule | None) -> Fallback:
    """Return where a service's calls go, if not to healthy instances that are meant for them."""
    versions = sorted(offers.counts)
    if not offers.has_healthy_serving:
        return Fallback("none", [])
    # The serving versions all have the same tier.
    if tier_of(rule, versions[0]) == REJECTED:
        return Fallback("rejected", versions)
    if not is_intended(rule, versions[0]):
        return Fallback("unshared", versions)
    if rule is not None and versions == [rule.canary]:
        return Fallback("canary", versions)
    return NO_FALLBACK


def drain_warning(service: ServiceName, fallback: Fallback) -> str:
    """Return the warning for a drain that has caused a fallback, or ""."""
    if not fallback.kind:
        return ""
    problem = _PROBLEMS[fallback.kind].format(service, ", ".join(fallback.versions))
    return f"{problem}, or undo the drain."
