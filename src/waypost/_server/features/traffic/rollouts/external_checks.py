"""Call the external check of each rollout that has one.

Only the coordinator calls a check. It passes each result to the other nodes, so that they show the
same status, and a new coordinator continues the count of failures.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.routing.rules import Rollout
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.features.checks.webhooks import Webhooks
from waypost._server.features.traffic.rollouts.progress import Progress
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.runtime.slots import Slots
from waypost._server.tenants import SharedLimit
from waypost.model import ServiceName

INTERVAL_NS: Final = 10_000_000_000
"""The interval between the calls in one step. Business metrics rarely change faster."""
CALLS_MAX: Final = 128
"""The number of concurrent calls. Even if all time out, a tenant can have 64 rollouts."""

_Stage = tuple[int, int, int]
"""Identifies a step of a rollout since its start or resumption. A result counts only for it."""
_decode_result: Final = msgspec.msgpack.Decoder(tuple[ServiceName, _Stage, str]).decode


class _Call(NamedTuple):
    stage: _Stage
    began_ns: int
    task: asyncio.Task[None]


class ExternalChecks:
    """The external checks of one node."""

    def __init__(
        self, node: Node, webhooks: Webhooks, progress_of: Callable[[ServiceName], Progress | None]
    ) -> None:
        self._node = node
        self._webhooks = webhooks
        self._progress_of = progress_of
        self._channel = node.peers.channel("rollout-check", self._take_relayed)
        self._slots = Slots(SharedLimit(CALLS_MAX))
        self._latest: dict[ServiceName, _Call] = {}
        node.on_stop.append(self._stop)

    def call_if_due(self, service: ServiceName, progress: Progress) -> None:
        """Start a call if a step has begun, or if the interval has passed."""
        node = self._node
        stage = _stage_of(progress.rollout)
        latest = self._latest.get(service)
        is_needed = progress.rollout.plan.check_url and progress.is_healthy
        if not (is_needed and node.is_coordinator) or node.is_stopping:
            self.cancel(service)
        elif (
            latest is None
            or latest.stage != stage
            or (latest.task.done() and node.clock() - latest.began_ns >= INTERVAL_NS)
        ):
            self.cancel(service)
            task = asyncio.create_task(self._call(service, progress, stage), context=Context())
            self._latest[service] = _Call(stage, node.clock(), task)

    def cancel(self, service: ServiceName) -> None:
        """Abandon a service's current call, if it has one."""
        if (latest := self._latest.pop(service, None)) is not None:
            latest.task.cancel()

    def _stop(self) -> None:
        for service in list(self._latest):
            self.cancel(service)

    async def _call(self, service: ServiceName, progress: Progress, stage: _Stage) -> None:
        node = self._node
        rollout = progress.rollout
        account = node.catalog.owners.owner_of((ROUTING, service))
        ACCOUNT.set(account)
        async with self._slots.hold(account):
            status = progress.status(service)
            body = msgspec.json.encode(status.anonymous())
            failure = await self._webhooks.post(rollout.plan.check_url, rollout.origin, body)

        self._channel.broadcast(msgspec.msgpack.encode((service, stage, failure)))
        self._note(service, stage, failure)

    async def _take_relayed(self, body: bytes) -> bytes:
        self._note(*_decode_result(body))
        return b""

    def _note(self, service: ServiceName, stage: _Stage, failure: str) -> None:
        progress = self._progress_of(service)
        if progress is not None and _stage_of(progress.rollout) == stage:
            progress.note_check(failure)


def _stage_of(rollout: Rollout) -> _Stage:
    return rollout.started_ms, rollout.resumptions, rollout.step
