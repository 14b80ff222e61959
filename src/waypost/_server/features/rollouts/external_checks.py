"""Call the external check of each rollout that has one.

An external check is a webhook in the rollout's plan, which can fail the new version. Only the
coordinator calls it. That node passes each result to the others, so that they show the same status,
and a new coordinator continues the count of failures.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.routing.rules import Rollout
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.features.rollouts.decisions import current_status
from waypost._server.features.rollouts.progress import Progress
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit
from waypost._server.transport.webhooks import Webhooks
from waypost.model import ServiceName

# The interval between the calls in one step. Business metrics rarely change faster.
INTERVAL_NS: Final = 10_000_000_000

# The number of concurrent calls. A tenant may use half of them. A rollout has one call at a time,
# so a tenant can have 64 rollouts even if all their checks hang.
CALLS_MAX: Final = 128


class _Stage(NamedTuple):
    """Identifies a step of a rollout since its start or resumption. A result counts only for it."""

    started_ms: int
    resumptions: int
    step: int


_decode_result: Final = msgspec.msgpack.Decoder(tuple[ServiceName, _Stage, str]).decode


class _Call(NamedTuple):
    stage: _Stage
    began_ns: int
    task: asyncio.Task[None]


class ExternalChecks:
    def __init__(
        self, node: Node, webhooks: Webhooks, progress_of: Callable[[ServiceName], Progress | None]
    ) -> None:
        self._node = node
        self._webhooks = webhooks
        self._progress_of = progress_of
        self._slots = Slots(SharedLimit(CALLS_MAX))
        self._latest: dict[ServiceName, _Call] = {}
        self._channel: Channel

    def attach(self) -> None:
        self._channel = self._node.peers.channel("rollout-check", self._take_relayed)
        self._node.on_stop.append(self._stop)

    def call_if_due(self, service: ServiceName, progress: Progress) -> None:
        """Start a call if a step has begun, or if the interval has passed."""
        node = self._node
        stage = _stage_of(progress.rollout)
        latest = self._latest.get(service)
        is_needed = progress.rollout.plan.check_url and progress.is_healthy
        if not (is_needed and node.is_coordinator) or node.is_stopping:
            self.cancel(service)
        elif latest is None or self._is_outdated(latest, stage):
            self.cancel(service)
            task = asyncio.create_task(self._call(service, progress, stage), context=Context())
            self._latest[service] = _Call(stage, node.clock(), task)

    def _is_outdated(self, call: _Call, stage: _Stage) -> bool:
        if call.stage != stage:
            return True
        return call.task.done() and self._node.clock() - call.began_ns >= INTERVAL_NS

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
            status = current_status(progress, service)
            body = msgspec.json.encode(status.anonymous())
            failure = await self._webhooks.post(rollout.plan.check_url, rollout.origin, body)

        self._channel.broadcast(msgspec.msgpack.encode((service, stage, failure)))
        self._record_result(service, stage, failure)

    async def _take_relayed(self, body: bytes) -> bytes:
        self._record_result(*_decode_result(body))
        return b""

    def _record_result(self, service: ServiceName, stage: _Stage, failure: str) -> None:
        """Pass a result to its rollout. ``failure`` is "" if the check has passed."""
        progress = self._progress_of(service)
        if progress is not None and _stage_of(progress.rollout) == stage:
            progress.note_check(failure)


def _stage_of(rollout: Rollout) -> _Stage:
    return _Stage(rollout.started_ms, rollout.resumptions, rollout.step)
