"""Decides when a long-lived connection must leave its instance.

A reset interrupts whatever the connection carries, so it needs firm evidence, such as a failed
health check or a rejected version (``why_wrong``). If the registry only suspects or removes an
instance (``is_doubted``), it may just have lost contact with it. That justifies a reset only if the
connection's packets are not acknowledged either.

Source: HAProxy's ``on-marked-down shutdown-sessions``, which also acts on a timeout.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from waypost._protocol.overrides import is_maintenance
from waypost._protocol.routing.preference import REJECTED, tier_of
from waypost._protocol.routing.queries import matching
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import SITE_KEY, Instance, Query, Record, is_pickable

LONG_LIVED_S: Final = 60
"""The age from which a response is reset. A younger one will probably end by itself."""


def why_wrong(
    connected: Instance, current: Record | None, query: Query, rule: RoutingRule | None
) -> str:
    """Return the reason why a connection's instance is the wrong one, or "".

    ``connected`` is the instance as it was when the connection was opened. ``current`` is the
    registry's record with the same id, or None if there is none.
    """
    if current is None or is_unconfirmed(current):
        return ""
    if current.site != connected.meta.get(SITE_KEY, ""):  # Two sites can use the same id.
        return ""

    if _address_of(current.instance) != _address_of(connected):
        return "it was replaced at another address"
    if not matching([current], query):
        return "it no longer has the upstream's tag"
    if tier_of(rule, current.instance.version) == REJECTED:
        return "its version was rejected"

    # Many programs fail their check on purpose while they finish their connections.
    is_stopping = current.health == "draining" and not is_maintenance(current.cause)
    if current.has_failed_check and not is_stopping:
        return "it has answered its health check with a failure"
    return ""


def is_doubted(connected: Instance, current: Record | None) -> bool:
    """Return True if the registry has removed or moved an instance, or finds it unhealthy."""
    return (
        current is None
        or current.suspect
        or current.health == "critical"
        or current.instance.host != connected.host
    )


class Arrivals:
    """Notices when an instance of a service becomes healthy, as a promoted standby does.

    Such an arrival can be the first sign of a failover. The health check of the dead primary may
    time out 20 s after that of its successor has passed.

    Attributes:
        latest_s: The time of the latest arrival.
    """

    def __init__(self) -> None:
        self.latest_s = -inf
        self._healthy: set[str] | None = None
        """The ids of the healthy instances at the latest update, or None before the first one."""

    def update(self, serving: Iterable[Record], now_s: float) -> None:
        healthy = {record.instance.id for record in serving if is_pickable(record)}
        if self._healthy is not None and not healthy.issubset(self._healthy):
            self.latest_s = now_s
        self._healthy = healthy


def has_replacement(
    connected: Instance, serving: Iterable[Record], rule: RoutingRule | None
) -> bool:
    """Return True if a new connection would reach a healthy instance at another address."""
    return any(
        is_pickable(record)
        and tier_of(rule, record.instance.version) != REJECTED
        and _address_of(record.instance) != _address_of(connected)
        for record in serving
    )


def _address_of(instance: Instance) -> tuple[str, int]:
    return instance.host, instance.port
