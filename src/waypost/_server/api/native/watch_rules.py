"""Send routing rules to a native client, ahead of the events of its watch.

A routing rule says how calls are divided among the instances of a service.
"""

from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final

import msgspec

from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS
from waypost._protocol.native import wire
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost.model import ServiceName

RULES_PER_FRAME: Final = 256
"""The number of services per ``RULES`` frame. Even the largest rules then fit the frame limit."""


class ServiceRuleSender:
    """Sends the rule (in RULE frames) and the call settings (in CALLS frames) of one service."""

    __slots__ = ("_call_settings", "_connection", "_id", "_reads", "_rule", "_service", "has_sent")

    def __init__(
        self,
        connection: FramedConnection,
        watch_id: int,
        reads: ReadView,
        service: str,
        *,
        is_resumed: bool,
    ) -> None:
        self._connection = connection
        self._id = watch_id
        self._reads = reads
        self._service = service
        self.has_sent = False
        """True once a RULE frame has been sent."""
        self._rule: RoutingRule | None = None
        """The rule in the latest RULE frame, or None if the service had no rule."""
        self._call_settings = msgspec.UNSET if is_resumed else NO_CALL_SETTINGS
        """The call settings that the client has. A resumed watch does not know them at first."""

    def send_if_changed(self, revision: int) -> None:
        """Send any new rule and call settings ahead of the event for ``revision``.

        A client that is ahead of this node keeps its own rule and settings, which may be newer.
        """
        catalog = self._reads.catalog
        is_shown = catalog.shows(self._service)
        is_client_ahead = revision > self._reads.revision
        if is_client_ahead:
            return

        rule = catalog.routing(self._service) if is_shown else None
        if not self.has_sent or rule != self._rule:
            self.has_sent = True
            self._rule = rule
            self._connection.send(wire.RULE, self._id, wire.encode(_for_consumers(rule)))

        calls = catalog.call_settings(self._service) if is_shown else NO_CALL_SETTINGS
        if calls != self._call_settings:
            self._call_settings = calls
            self._connection.send(wire.CALLS, self._id, wire.encode(calls))


class AllRulesSender:
    """Sends the rules for a watch of all services, many in each RULES frame."""

    __slots__ = ("_connection", "_id", "_reads", "_unsent")

    def __init__(self, connection: FramedConnection, watch_id: int, reads: ReadView) -> None:
        self._connection = connection
        self._id = watch_id
        self._reads = reads
        self._unsent: Iterator[ServiceName] | None = None
        """The services of the current snapshot whose rules have yet to be sent, if any."""

    def begin_snapshot(self, services: Iterator[ServiceName]) -> None:
        """Set the services whose rules ``send_snapshot_part`` sends."""
        self._unsent = services

    def send_snapshot_part(self) -> bool:
        """Send the next frame of a snapshot's rules, if any. Return True if more may remain."""
        if self._unsent is None:
            return False
        has_more = self._send_frame(self._unsent)
        if not has_more:
            self._unsent = None
        return has_more

    def send_for_changes(self, batch: ChangeBatch) -> None:
        """Send the rules of the services that a batch of changes affects."""
        # A service that is new to the client may have a rule that has not changed recently.
        # Therefore send the rule of every changed service, not only the changed rules.
        changed = {change.record.instance.service for change in batch.changes}
        names = iter(changed.union(batch.rerouted))
        has_more = True
        while has_more:
            has_more = self._send_frame(names, batch.rerouted)

    def _send_frame(
        self, names: Iterator[ServiceName], rerouted: Collection[ServiceName] = ()
    ) -> bool:
        """Send one frame with the rules of the next services. Return True if more may remain.

        A service without a rule is only included if it is in ``rerouted``, which lists the services
        whose rule has just changed. The client then learns that the rule was removed.
        """
        catalog = self._reads.catalog
        frame_names = list(islice(names, RULES_PER_FRAME))
        rules: dict[ServiceName, dict[str, object] | None] = {}
        for name in filter(catalog.shows, frame_names):
            rule = catalog.routing(name)
            if rule or name in rerouted:
                rules[name] = _for_consumers(rule)

        if rules:
            self._connection.send(wire.RULES, self._id, wire.encode(rules))
        return len(frame_names) == RULES_PER_FRAME


def _for_consumers(rule: RoutingRule | None) -> dict[str, object] | None:
    """Return the fields of a rule that consumers use. The others decode to their defaults.

    Every watch receives the rule, and a rollout's plan and verdict would be most of its size.
    """
    if rule is None:
        return None

    rollout = None
    if rule.rollout is not None:
        rollout = {
            "version": rule.rollout.version,
            "limit": rule.rollout.limit,
            "state": rule.rollout.state,
        }
    return {**msgspec.structs.asdict(rule), "rollout": rollout, "accepted": ()}
