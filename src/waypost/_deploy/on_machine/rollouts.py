"""The registry requests with which a deploy inspects and ends the rollouts of its services.

A *rollout* moves a service's calls to a new version in steps. While it is active, the new version
is a *canary*, which the registry compares with the old one. An *aborted* rollout rejects the
version, whereas a *canceled* one leaves it without a verdict. A *promotion* accepts it at once.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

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


class _EarlierAttempt(NamedTuple):
    """What the registry remembers of a version from earlier deploys."""

    is_interrupted: bool
    """Whether its rollout is still active."""
    is_completed: bool
    """Whether its rollout has ended with its acceptance."""
    is_rejected: bool


async def prepare_canary(registry: "waypost.Registry", service: str, version: str) -> bool:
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


async def skip_canary(registry: "waypost.Registry", service: str, version: str) -> None:
    """Promote a version that needs no canary, if an earlier one was interrupted or rejected."""
    earlier = await _earlier_attempt(registry, service, version)

    if earlier.is_interrupted:
        await registry.promote_rollout(service, version)
    elif earlier.is_rejected:
        await _cancel_abandoned_rollout(registry, service)
        await registry.promote_rollout(service, version)


async def _earlier_attempt(
    registry: "waypost.Registry", service: str, version: str
) -> _EarlierAttempt:
    rollout = await rollout_of(registry, service, version)
    readiness = await core_of(registry).readiness(ReadyRequest(service, version))
    return _EarlierAttempt(
        is_interrupted=rollout is not None and rollout.is_active,
        is_completed=rollout is not None and rollout.state == "completed",
        is_rejected=readiness.state == "rejected",
    )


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
    """End a version's rollout without a verdict, if the registry allows that now.

    If a killed replica is still registered, the registry cancels the rollout later by itself.
    """
    with suppress(Rejected, UnknownRollout, UnknownService):
        await core_of(registry).rollout(RolloutRequest(service, "cancel", version))


async def promote_if_accepted(registry: "waypost.Registry", rollout: RolloutStatus) -> None:
    """Complete a canceled rollout whose version is nevertheless healthy and accepted.

    That happens if a failed deploy cancels the canary, and the next one starts the same version
    without a canary.
    """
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
