"""Asks the registry whether the instances of a service's version are healthy and accepted.

The result is a ``Verdict``. A new version first runs as a *canary*: a *rollout* gives it a growing
share of the calls, and compares it with the old version. An instance is *drained* if an operator
has taken it out of service, so that it gets no calls that could be compared.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

import waypost
from waypost._client.registry import core_of
from waypost._deploy.messages import Verdict
from waypost._deploy.on_machine.rollouts import instances_of, rollout_of
from waypost._net.ip import is_loopback
from waypost._protocol.native.diagnostics import RecentCalls
from waypost._protocol.native.wire import Inspect
from waypost._protocol.overrides import is_maintenance
from waypost._protocol.routing.readiness import ReadyRequest
from waypost._protocol.routing.rollouts import RolloutStatus
from waypost.errors import UnknownService

_ANY_INSTANCE: Final = ""
"""The instance id that stands for any instance of the version."""


async def verdict_on(
    registry: "waypost.Registry", service: str, version: str, ids: Sequence[str]
) -> Verdict:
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


async def recent_calls(registry: "waypost.Registry", service: str) -> RecentCalls:
    """Return the calls to each of a service's versions that have just been reported."""
    body = await core_of(registry).inspect(Inspect("calls", service))
    return msgspec.json.decode(body, type=RecentCalls)


async def loopback_host(registry: "waypost.Registry", service: str, ids: Sequence[str]) -> str:
    """Return the host of one of some instances that has a loopback address, or ""."""
    for instance in await instances_of(registry, service):
        if instance.id in ids and is_loopback(instance.host):
            return instance.host
    return ""


async def _is_drained_but_working(
    registry: "waypost.Registry", service: str, version: str, instance_id: str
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


async def _obstacle(registry: "waypost.Registry", service: str, instance_id: str) -> str:
    """Return a sentence that says why an instance is not ready."""
    with suppress(UnknownService):
        for check in (await registry.checks(service)).checks:
            if instance_id in (_ANY_INSTANCE, check.id) and check.status == "critical":
                return f"The check of {check.id} fails: {check.output.strip() or 'no result yet'}"
    return f"{instance_id or 'It'} does not accept connections, or has not registered."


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
