"""The registry requests with which a deploy follows, judges and ends the rollouts of its services.

A deploy can abort a rollout to reject the version, cancel it to give no verdict, or promote the
version at once. A drained instance gets no calls that could be compared, so it only has to pass its
checks.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from waypost._apps.deploy.messages import NOT_SERVING, Verdict
from waypost._base.net.ip import is_loopback
from waypost._base.protocol.native.diagnostics import RecentCalls
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.overrides import is_maintenance
from waypost._base.protocol.routing.readiness import ReadyRequest
from waypost._base.protocol.routing.rollouts import RolloutRequest, RolloutStatus
from waypost._client.registry import Registry, core_of
from waypost.errors import Rejected, UnknownRollout, UnknownService
from waypost.model import Instance

# How long to wait for the instances of a lost machine to expire, which is three default leases.
_LEASE_S: Final = 30.0
_POLL_S: Final = 1.0  # The pause between two requests while waiting for instances to expire.
_ANY_INSTANCE: Final = ""  # The instance id that stands for any instance of the version.


class _EarlierAttempt(NamedTuple):
    """What the registry remembers of a version from earlier deploys."""

    is_interrupted: bool  # Whether the attempt's rollout is still active.
    is_completed: bool  # Whether the attempt's rollout has ended with the version's acceptance.
    is_rejected: bool


async def prepare_canary(registry: Registry, service: str, version: str) -> bool:
    """Keep an earlier deploy of a version from deciding the canary that is about to start.

    Returns:
        True if the earlier canary was interrupted or rejected. The registry then does not start
        another rollout by itself, so the caller must do that.
    """
    earlier = await _earlier_attempt(registry, service, version)

    if earlier.is_interrupted:
        await registry.abort_rollout(service)
    if earlier.is_interrupted or earlier.is_rejected:
        await _await_departure(registry, service, version)
        return True

    if not earlier.is_completed:
        # An interrupted deploy with --now may have left the version accepted without a canary.
        await cancel(registry, service, version)
    return False


async def skip_canary(registry: Registry, service: str, version: str) -> None:
    """Promote a version that needs no canary, if an earlier one was interrupted or rejected."""
    earlier = await _earlier_attempt(registry, service, version)

    if earlier.is_interrupted:
        await registry.promote_rollout(service, version)
    elif earlier.is_rejected:
        await _cancel_abandoned_rollout(registry, service)
        await registry.promote_rollout(service, version)


async def _earlier_attempt(registry: Registry, service: str, version: str) -> _EarlierAttempt:
    rollout = await rollout_of(registry, service, version)
    readiness = await core_of(registry).readiness(ReadyRequest(service, version))
    return _EarlierAttempt(
        is_interrupted=rollout is not None and rollout.is_active,
        is_completed=rollout is not None and rollout.state == "completed",
        is_rejected=readiness.state == "rejected",
    )


async def rollout_of(registry: Registry, service: str, version: str) -> RolloutStatus | None:
    """Return a service's latest rollout if it is that of ``version``, or else None."""
    with suppress(UnknownRollout, UnknownService):
        rollout = await registry.rollout(service)
        if rollout.version == version:
            return rollout
    return None


async def cancel(registry: Registry, service: str, version: str) -> None:
    """End a version's rollout without a verdict, if the registry allows that now.

    If a killed replica is still registered, the registry cancels the rollout later by itself.
    """
    with suppress(Rejected, UnknownRollout, UnknownService):
        await core_of(registry).rollout(RolloutRequest(service, "cancel", version))


async def promote_if_accepted(registry: Registry, rollout: RolloutStatus) -> None:
    """Complete a canceled rollout whose version is nevertheless healthy and accepted.

    That happens if a failed deploy cancels the canary, and the next one starts the same version
    without a canary.
    """
    if rollout.state != "canceled":
        return

    readiness = await core_of(registry).readiness(ReadyRequest(rollout.service, rollout.version))
    if readiness.state == "ready":
        await registry.promote_rollout(rollout.service, rollout.version)


async def instances_of(registry: Registry, service: str) -> Sequence[Instance]:
    """Return all instances of a service, whatever their health, or none if it is unknown."""
    with suppress(UnknownService):
        return (await registry.resolve(service, health="any")).instances
    return ()


async def _cancel_abandoned_rollout(registry: Registry, service: str) -> None:
    """End the rollout that an interrupted deploy has left, which would block a promotion."""
    with suppress(UnknownRollout):
        rollout = await registry.rollout(service)
        if rollout.is_active:
            await cancel(registry, service, rollout.version)


async def _await_departure(registry: Registry, service: str, version: str) -> None:
    """Wait until a version has no instances, but not longer than their leases last."""
    deadline_s = time.monotonic() + _LEASE_S
    while time.monotonic() < deadline_s:
        instances = await instances_of(registry, service)
        if all(instance.version != version for instance in instances):
            return
        await asyncio.sleep(_POLL_S)


async def verdict_on(registry: Registry, service: str, version: str, ids: Sequence[str]) -> Verdict:
    """Combine the readiness of some instances, or of any instance if ``ids`` is empty."""
    states = set[str]()
    for instance_id in ids or [_ANY_INSTANCE]:
        readiness = await core_of(registry).readiness(ReadyRequest(service, version, instance_id))
        if readiness.state in ("canary", "ready", "rejected"):
            states.add(readiness.state)
        elif not await _is_drained_but_working(registry, service, version, instance_id):
            return Verdict("unhealthy", await _obstacle(registry, service, instance_id))

    are_all_drained = not states
    if are_all_drained:
        return Verdict("accepted", "It is drained, so it only had to pass its checks.")

    rollout = await rollout_of(registry, service, version)
    if "rejected" in states:
        return Verdict("rejected", rollout.why if rollout else "")
    if "canary" in states:
        return _canary_verdict(rollout) if rollout else Verdict("canary")

    # A rollout that an earlier attempt has canceled does not explain the acceptance.
    if rollout is None or rollout.state != "completed":
        return Verdict("accepted")
    return Verdict("accepted", why=rollout.why, phase=rollout.label)


async def recent_calls(registry: Registry, service: str) -> RecentCalls:
    """Return the calls to each of a service's versions that have just been reported."""
    body = await core_of(registry).inspect(Inspect("calls", service))
    return msgspec.json.decode(body, type=RecentCalls)


async def loopback_host(registry: Registry, service: str, ids: Sequence[str]) -> str:
    """Return the host of one of some instances that has a loopback address, or ""."""
    for instance in await instances_of(registry, service):
        if instance.id in ids and is_loopback(instance.host):
            return instance.host
    return ""


async def _is_drained_but_working(
    registry: Registry, service: str, version: str, instance_id: str
) -> bool:
    """Return True if an instance is drained, but is not suspected dead and passes its checks."""
    try:
        records = (await registry.resolve(service, health="any")).records
        # A check is critical until its first result.
        checks = (await registry.checks(service)).checks
    except UnknownService:
        return False

    failing = {check.id for check in checks if check.status == "critical"}
    for record in records:
        instance = record.instance
        is_selected = instance.version == version and instance_id in (_ANY_INSTANCE, instance.id)
        is_working = not record.suspect and instance.id not in failing
        if is_selected and is_working and is_maintenance(record.cause):
            return True
    return False


async def _obstacle(registry: Registry, service: str, instance_id: str) -> str:
    """Return a sentence that says why an instance is not ready."""
    with suppress(UnknownService):
        for check in (await registry.checks(service)).checks:
            if instance_id in (_ANY_INSTANCE, check.id) and check.status == "critical":
                return f"The check of {check.id} fails: {check.output.strip() or 'no result yet'}"
    return f"{instance_id or 'It'} {NOT_SERVING}"


def _canary_verdict(rollout: RolloutStatus) -> Verdict:
    """Return the verdict for a canary that still runs, with a description of its progress."""
    step = f"step {rollout.step + 1} of {len(rollout.steps)}"
    position = f"paused in {step}" if rollout.state == "paused" else step
    if rollout.hold_left_ms:
        position += f", {rollout.hold_left_ms / 1000:.0f} s left"

    sentences = [f"{position}."]
    remarks = (rollout.evidence, rollout.waiting, rollout.why, rollout.warning)
    sentences += [remark for remark in remarks if remark]

    # The deploy prints a line at once when the phase changes, and otherwise only at intervals.
    phase = f"{rollout.state} {step}"
    if rollout.waiting:
        phase += ", in doubt"
    return Verdict("canary", " ".join(sentences), phase)
