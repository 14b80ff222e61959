"""The registry requests with which a deploy inspects and ends the rollouts of its services.

A *rollout* moves a service's calls to a new version in steps. While it is active, the new version
is a *canary*, which the registry compares with the old one. An *aborted* rollout rejects the
version, whereas a *canceled* one leaves it without a verdict. A *promotion* accepts it at once.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import waypost
from waypost._client.registry import core_of
from waypost._protocol.routing.readiness import ReadyRequest
from waypost._protocol.routing.rollouts import RolloutRequest, RolloutStatus
from waypost.errors import Rejected, UnknownRollout, UnknownService
from waypost.model import Instance

_LEASE_S: Final = 30.0
"""How long to wait for the instances of a lost machine to expire, which is three default leases."""
_POLL_S: Final = 1.0
"""The pause between two requests during that wait."""


async def forget_attempt(
    registry: "waypost.Registry", service: str, version: str, *, is_canary: bool
) -> bool:
    """Clear what an earlier deploy of a version has left, before the version starts again.

    Returns:
        True if the earlier canary was interrupted or rejected, and the version needs a new one. The
        caller must then wait for the last traffic reports, and start another rollout.
    """
    rollout = await rollout_of(registry, service, version)
    readiness = await core_of(registry).readiness(ReadyRequest(service, version))
    is_interrupted = rollout is not None and rollout.is_active
    is_rejected = readiness.state == "rejected"

    if not (is_interrupted or is_rejected):
        has_verdict = rollout is not None and rollout.state == "completed"
        if is_canary and not has_verdict:
            # An interrupted deploy with --now may have left the version accepted without a canary.
            await cancel(registry, service, version)
        return False

    if not is_canary:
        # This deploy wants no canary, so the version is accepted in spite of the earlier attempt.
        if not is_interrupted:
            await _cancel_abandoned_rollout(registry, service)
        await registry.promote_rollout(service, version)
        return False

    if is_interrupted:
        await registry.abort_rollout(service)
    await _await_departure(registry, service, version)
    return True


async def rollout_of(
    registry: "waypost.Registry", service: str, version: str
) -> RolloutStatus | None:
    """Return a service's latest rollout if it is that of ``version``, or else None."""
    with suppress(UnknownRollout, UnknownService):
        rollout = await registry.rollout(service)
        if rollout.version == version:
            return rollout
    return None


async def cancel(registry: "waypost.Registry", service: str, version: str) -> None:
    """End a version's rollout without a verdict, if the registry allows that now."""
    # If a killed replica is still registered, the registry cancels the rollout later by itself.
    with suppress(Rejected, UnknownRollout, UnknownService):
        await core_of(registry).rollout(RolloutRequest(service, "cancel", version))


async def promote_if_accepted(registry: "waypost.Registry", rollout: RolloutStatus) -> None:
    """Complete a canceled rollout if the registry nevertheless reports its version as ready."""
    if rollout.state != "canceled":
        return

    readiness = await core_of(registry).readiness(ReadyRequest(rollout.service, rollout.version))
    if readiness.state == "ready":
        await registry.promote_rollout(rollout.service, rollout.version)


async def instances_of(registry: "waypost.Registry", service: str) -> Sequence[Instance]:
    """Return all instances of a service, whatever their health, or none if it is unknown."""
    with suppress(UnknownService):
        return (await registry.resolve(service, health="any")).instances
    return ()


async def _cancel_abandoned_rollout(registry: "waypost.Registry", service: str) -> None:
    """End the rollout that an interrupted deploy has left, which would block a promotion."""
    with suppress(UnknownRollout):
        rollout = await registry.rollout(service)
        if rollout.is_active:
            await cancel(registry, service, rollout.version)


async def _await_departure(registry: "waypost.Registry", service: str, version: str) -> None:
    """Wait until a version has no instances, but not longer than their leases last."""
    deadline_s = time.monotonic() + _LEASE_S
    while time.monotonic() < deadline_s:
        instances = await instances_of(registry, service)
        if all(instance.version != version for instance in instances):
            return
        await asyncio.sleep(_POLL_S)
