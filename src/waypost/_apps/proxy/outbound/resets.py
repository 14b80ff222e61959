"""Resets a local port's long-lived connections, so that their callers move to another instance.

A reset interrupts whatever the connection carries, so it needs one of two firm reasons:

- The instance has, for example, failed its health check or had its version rejected
  (``why_leave``).
- The connection is dead. If the registry only suspects or removes an instance (``_is_doubted``), it
  may just have lost contact with it, so the connection's packets must be unacknowledged too.

In both cases, the connection stays open unless a new one would reach a healthy instance.

Source: HAProxy's ``on-marked-down shutdown-sessions``, which also acts on a timeout.
"""

from collections.abc import Iterable
from math import inf
from time import monotonic, monotonic_ns
from typing import Final

from waypost._apps.proxy.forward import Attempt, CallTunnel
from waypost._base.net.connection import Connections
from waypost._base.net.host_port import join_host_port
from waypost._base.net.keepalive import SILENCE_S, UNACKNOWLEDGED_S, is_unacknowledged
from waypost._base.os.log_limit import LogLimit
from waypost._base.os.safe_logging import log
from waypost._base.protocol.overrides import is_maintenance
from waypost._base.protocol.routing.preference import REJECTED, tier_of
from waypost._base.protocol.routing.queries import matching
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._client.consumer.service import LiveService
from waypost.model import SITE_KEY, Instance, Query, Record, is_pickable

# The age from which a response is reset. A younger one will probably end by itself.
LONG_LIVED_S: Final = 60

_DEAD: Final = f"its machine has acknowledged nothing for {UNACKNOWLEDGED_S} s"


def why_leave(
    connected: Instance, current: Record | None, query: Query, rule: RoutingRule | None
) -> str:
    """Return the reason why a connection must leave its instance, or "".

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


def _is_doubted(connected: Instance, current: Record | None) -> bool:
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
    """

    def __init__(self) -> None:
        self.latest_s = -inf  # The time of the latest arrival.
        # The ids of the healthy instances at the latest update, or None before the first one.
        self._healthy: set[str] | None = None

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


class Resetter:
    def __init__(self, log_limit: LogLimit) -> None:
        self._log_limit = log_limit
        self._arrivals: dict[LiveService, Arrivals] = {}

    def reset_calls_that_must_leave(self, open_calls: Iterable[CallTunnel | Attempt]) -> None:
        """Reset the tunnels and the long-lived HTTP responses that must leave their instance."""
        # Many calls share an instance, so its reason is determined only once. "" means no reset.
        reasons = dict[tuple[LiveService, str, str, int], str]()
        young_since_ns = monotonic_ns() - LONG_LIVED_S * 1e9
        for call in list(open_calls):
            started = None if call.open_body is None else call.open_body.started
            if started is None:  # The call has ended.
                continue
            is_young_response = isinstance(call, Attempt) and started.began_ns > young_since_ns
            if is_young_response:
                continue

            service = started.service
            instance = started.instance
            key = service, instance.id, instance.host, instance.port
            if key not in reasons:
                reasons[key] = self._why_reset(service, instance)
            if reasons[key]:
                call.reset(reasons[key])

    def _why_reset(self, service: LiveService, instance: Instance) -> str:
        """Return and log the reason to reset the connections to an instance, or return ""."""
        view = service.live_view
        if view.is_static:  # Its instances have no tags, and nothing is known about them.
            return ""
        record = view.view.records.get((instance.service, instance.id))
        why = why_leave(instance, record, service.query, view.rule)
        return why if why and self._approve_and_log_reset(service, instance, why) else ""

    def reset_dead_connections(self, connections: Connections) -> None:
        """Time out the connections to a silent machine, if the registry also suggests a failure."""
        # A connection to an instance has a label, which is the pair (service, instance).
        labeled = [connection for connection in connections if connection.label is not None]
        labels = [connection.label for connection in labeled]
        now_s = monotonic()
        self._update_arrivals({service for service, _ in labels}, now_s)

        for connection in labeled:
            service, instance = connection.label
            is_suspected = self._suggests_failure(service, instance, now_s)
            is_dead = is_suspected and is_unacknowledged(connection.transport)
            if is_dead and self._approve_and_log_reset(service, instance, _DEAD):
                connection.time_out()

    def _update_arrivals(self, services: set[LiveService], now_s: float) -> None:
        """Follow the healthy instances of these services, and forget all other services."""
        self._arrivals = {
            service: self._arrivals.get(service) or Arrivals() for service in services
        }
        for service, arrivals in self._arrivals.items():
            arrivals.update((endpoint.record for endpoint in service.pool.serving), now_s)

    def _suggests_failure(self, service: LiveService, instance: Instance, now_s: float) -> bool:
        """Return True if the registry doubts an instance, or a possible replacement is new."""
        view = service.live_view
        if not view.watch_id:  # The registry is down, or there is none.
            return False

        record = view.view.records.get((instance.service, instance.id))
        # A new instance may be a standby that has taken over, before the registry notices the
        # failure. After ``SILENCE_S``, the keepalive ends a connection to a dead machine anyway.
        has_newcomer = now_s - self._arrivals[service].latest_s < SILENCE_S
        return has_newcomer or _is_doubted(instance, record)

    def _approve_and_log_reset(self, service: LiveService, instance: Instance, why: str) -> bool:
        """Return True, and log the reason, if a new connection would reach a healthy instance."""
        now_ns = monotonic_ns()
        not_ejected = (
            endpoint.record
            for endpoint in service.pool.serving
            if endpoint.ejection.returns_ns <= now_ns
        )
        if not has_replacement(instance, not_ejected, service.live_view.rule):
            return False

        if self._log_limit.admit(f"reset {why}", monotonic()):
            address = join_host_port(instance.host, instance.port)
            log.warning(
                "Resetting connections to %s/%s at %s, because %s.",
                instance.service, instance.id, address, why,
            )  # fmt: skip
        return True
