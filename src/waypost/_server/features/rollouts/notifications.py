"""Send each change of a rollout's step or state to a webhook.

Every node derives the notifications from the log, so the author of a change does not matter, and a
delivery never delays a rollout. Only the coordinator sends them, one at a time for each service. It
reports each delivered or abandoned notification to the other nodes, which then drop their copies. A
new coordinator sends the remaining ones, so it may repeat a notification that was in flight.

The queues are not stored. A node that starts queues each rollout's latest change if it is recent.
"""

import asyncio
import contextlib
import logging
from collections import Counter, deque
from collections.abc import Collection
from contextvars import Context
from typing import Final, Literal, NamedTuple

import msgspec

from waypost._base.protocol.routing.rules import Rollout, RoutingRule, rollout_text
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.features.rollouts.controller import RolloutController
from waypost._server.features.rollouts.explanations import status_of
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost._server.runtime.chunking import in_slices
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit
from waypost._server.transport.webhooks import Webhooks
from waypost.errors import WaypostError
from waypost.model import Revision, ServiceName

log = logging.getLogger("waypost.server")

# The delay before each retry. Together they outlast a restart of the receiver.
RETRY_DELAYS_S: Final = (1, 4, 15)

# How long a notification may wait. That outlasts an election, and older news would mislead.
RETAINED_MS: Final = 300_000

# The number of waiting notifications. A tenant can have one for each of 1,024 rollouts.
QUEUED_MAX: Final = 2_048

# The number of concurrent requests. Changes are rare, so only webhooks that hang can reach it.
REQUESTS_MAX: Final = 64

_Event = Literal[
    "started", "step", "paused", "resumed", "completed", "rolled_back", "aborted", "canceled"
]
_encode: Final = msgspec.msgpack.encode
_decode_finished: Final = msgspec.msgpack.Decoder(tuple[ServiceName, Revision]).decode


class _Notification(NamedTuple):
    event: _Event
    rule: RoutingRule
    rollout: Rollout
    account: str
    is_inherited: bool  # Whether another coordinator may have sent this notification.


class _Result(NamedTuple):
    """The end of a notification, which was either delivered or abandoned."""

    failure: str  # The reason why the notification was abandoned, or "" if it was delivered.


class _Outbox:
    """The notifications of one service. It exists until its latest change is too old to send."""

    def __init__(self) -> None:
        self.queue = deque[_Notification]()

        # The revision up to which some node has delivered or abandoned the notifications.
        self.finished: Revision = 0

        # The cluster time after which the outbox is removed, unless `task` is running.
        self.expires_ms = 0
        # Sends the queue. Only the coordinator starts one.
        self.task: asyncio.Task[None] | None = None


class Notifications:
    """The notifications of one node.

    A change of a rollout is queued in its service's ``_Outbox`` on every node, and a task on the
    coordinator sends the queue.
    """

    def __init__(self, node: Node, controller: RolloutController, webhooks: Webhooks) -> None:
        self._node = node
        self._controller = controller
        self._webhooks = webhooks

        self._latest: dict[ServiceName, Rollout] = {}  # The current rollouts that have a webhook.
        self._outboxes: dict[ServiceName, _Outbox] = {}
        self._queued = SharedLimit(QUEUED_MAX)
        self._slots = Slots(SharedLimit(REQUESTS_MAX))
        self._results = Counter(delivered=0, failed=0)

        self._channel: Channel

    def attach(self) -> None:
        node = self._node
        self._channel = node.peers.channel("rollout-notified", self._exchange_finished)
        self._queue_changes(node.catalog.routing_rules, is_starting=True)
        node.observers.on_services_changed.append(self._queue_changes)
        node.on_second.append(self._review)
        node.on_stop.append(self._stop)

    def metrics(self) -> list[Metric]:
        samples = [({"result": result}, float(count)) for result, count in self._results.items()]
        return [metric("waypost_rollout_notifications_total", samples)]

    @property
    def _is_sender(self) -> bool:
        return self._node.is_coordinator and not self._node.is_stopping

    def _queue_changes(
        self, services: Collection[ServiceName], *, is_starting: bool = False
    ) -> None:
        """Queue a notification for each of the services whose rollout has changed."""
        catalog = self._node.catalog
        if not (catalog.routing_rules or self._latest):
            return

        for service in services:
            rule = catalog.routing_rules.get(service)
            before = self._latest.pop(service, None)
            if rule is None or rule.rollout is None or not rule.rollout.plan.notify_url:
                continue

            rollout = rule.rollout
            self._latest[service] = rollout
            event = _transition(before, rollout)
            if event and not self._is_expired(rollout.since_ms):
                account = catalog.owners.owner_of((ROUTING, service))
                is_inherited = is_starting or not self._is_sender
                self._add(service, _Notification(event, rule, rollout, account, is_inherited))

    def _is_expired(self, at_ms: int) -> bool:
        return self._controller.now_ms - at_ms > RETAINED_MS

    def _outbox_of(self, service: ServiceName) -> _Outbox:
        """Find or create a service's outbox, and postpone its expiry."""
        outbox = self._outboxes.setdefault(service, _Outbox())
        outbox.expires_ms = self._controller.now_ms + RETAINED_MS
        return outbox

    def _add(self, service: ServiceName, notification: _Notification) -> None:
        outbox = self._outbox_of(service)
        if notification.rule.revision <= outbox.finished:
            return

        outbox.queue.append(notification)
        has_room = self._queued.take(notification.account)
        if not has_room:
            # The latest change matters most, so count it against the quota anyway, and drop the
            # service's oldest notification instead.
            self._queued.add(notification.account)
            dropped = self._pop(outbox)
            if self._is_sender:
                self._count_result(service, dropped, "Too many notifications are waiting.")
        self._start(service, outbox)

    def _pop(self, outbox: _Outbox) -> _Notification:
        notification = outbox.queue.popleft()
        self._queued.add(notification.account, -1)
        return notification

    def _review(self) -> None:
        """Start to send if this node has become the coordinator, and remove expired outboxes."""
        for service, outbox in list(self._outboxes.items()):
            if outbox.queue:
                self._start(service, outbox)
            if outbox.task is None and self._controller.now_ms > outbox.expires_ms:
                self._finish(outbox, self._node.revision)
                del self._outboxes[service]

    def _start(self, service: ServiceName, outbox: _Outbox) -> None:
        if outbox.task is None and self._is_sender:
            # The empty context keeps the task from inheriting the principal of a client's request.
            outbox.task = asyncio.create_task(self._send_all(service, outbox), context=Context())

    def _stop(self) -> None:
        for outbox in self._outboxes.values():
            if outbox.task is not None:
                outbox.task.cancel()

    async def _send_all(self, service: ServiceName, outbox: _Outbox) -> None:
        try:
            if outbox.queue and outbox.queue[0].is_inherited:
                await self._drop_finished_elsewhere(service, outbox)

            while outbox.queue and self._is_sender:
                notification = outbox.queue[0]
                result = await self._send(service, outbox, notification)
                if result is not None:
                    self._count_result(service, notification, result.failure)
                    self._finish(outbox, notification.rule.revision)
                    self._channel.broadcast(_encode((service, outbox.finished)))
        finally:
            outbox.task = None

    async def _drop_finished_elsewhere(self, service: ServiceName, outbox: _Outbox) -> None:
        """Ask all nodes which notifications are finished, in case this node has missed the news."""
        question = _encode((service, 0))  # The revision 0 finishes nothing on the other nodes.
        with contextlib.suppress(WaypostError):
            for response in await self._channel.call_all(question):
                _, revision = _decode_finished(response)
                self._finish(outbox, revision)

    async def _send(
        self, service: ServiceName, outbox: _Outbox, notification: _Notification
    ) -> _Result | None:
        """Post a notification, with retries.

        Return None if this node is no longer the sender, or the notification has left the queue.
        """
        ACCOUNT.set(notification.account)
        fleet = await in_slices(self._controller.fleet_of(service))
        body = _body_of(service, notification, fleet)
        rollout = notification.rollout

        failure = ""
        for delay_s in (0, *RETRY_DELAYS_S):
            await asyncio.sleep(delay_s)
            async with self._slots.hold(notification.account):
                is_still_next = outbox.queue and outbox.queue[0] is notification
                if not (self._is_sender and is_still_next):
                    return None
                if self._is_expired(rollout.since_ms):
                    return _Result(failure or "It has waited too long.")
                failure = await self._webhooks.post(rollout.plan.notify_url, rollout.origin, body)
            if not failure:
                break
        return _Result(failure)

    def _count_result(
        self, service: ServiceName, notification: _Notification, failure: str
    ) -> None:
        self._results["failed" if failure else "delivered"] += 1
        if failure:
            event = notification.event
            log.warning(
                "Cannot report the event %r of the rollout of %s. %s", event, service, failure
            )

    def _finish(self, outbox: _Outbox, revision: Revision) -> None:
        """Drop the notifications up to a revision, and remember that they are finished."""
        outbox.finished = max(outbox.finished, revision)
        while outbox.queue and outbox.queue[0].rule.revision <= revision:
            self._pop(outbox)

    async def _exchange_finished(self, body: bytes) -> bytes:
        """Take another node's finished revision for a service, and return this node's."""
        service, revision = _decode_finished(body)
        outbox = self._outbox_of(service)
        self._finish(outbox, revision)
        return _encode((service, outbox.finished))


def _transition(before: Rollout | None, rollout: Rollout) -> _Event | None:
    """Return the change between two values of a rollout, or None if it needs no notification.

    Only the earlier value can distinguish a resumption from a step, or reveal a repeated state.
    """
    if before is not None and before.started_ms != rollout.started_ms:
        before = None  # The earlier value belongs to another rollout.
    stage = rollout.state, rollout.step, rollout.since_ms
    if before is not None and (before.state, before.step, before.since_ms) == stage:
        return None

    if rollout.state != "running":
        return rollout.state
    if before is None:
        return "started" if rollout.since_ms <= rollout.started_ms else "step"
    return "resumed" if before.state == "paused" else "step"


def _body_of(service: ServiceName, notification: _Notification, fleet: Fleet) -> bytes:
    event = notification.event
    rule = notification.rule
    rollout = notification.rollout
    status = status_of(service, rule, fleet).anonymous()
    text = (
        f"Rollout of {service} {rollout.version}: {rollout_text(rollout)} {status.warning}".strip()
    )
    return msgspec.json.encode(
        {"text": text, "event": event, "revision": rule.revision, "rollout": status}
    )
