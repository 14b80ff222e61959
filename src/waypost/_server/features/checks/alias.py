"""Evaluate alias checks, which mirror the health of another instance, called the *target*.

An instance is *suspect* if its renewals or responses have stopped, but no failure is confirmed. The
result of a check is *silent* if it is critical only for such a lack of response.

================================= ==================================
The target                        Result of the alias check
================================= ==================================
Passing or warning                The same status
Passing or warning, but suspect   Critical and silent
Any other health, or unregistered Critical
================================= ==================================
"""

from typing import NamedTuple

from waypost._probes.probe_result import ProbeResult
from waypost._protocol.health_checks import CheckState, CheckStatus, alias_target, worst
from waypost._server.catalog.leases import has_silent_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance
from waypost.model import Health, Record


class _TargetState(NamedTuple):
    health: Health
    is_suspect: bool


def result_of_alias(catalog: Catalog, state: CheckState) -> ProbeResult:
    """Return the result of an alias check, based on the health of its target instance."""
    target_name = state.check.target
    service, instance_id = alias_target(state.check)
    target = catalog.find(service, instance_id)
    if target is None:
        return ProbeResult("critical", f"Instance {target_name} is not registered.")

    target_checks = catalog.checks.instances.get((service, instance_id))
    owner = catalog.find(state.service, state.id)  # The instance that has the alias check
    is_on_same_node = owner is not None and owner.instance.node == target.instance.node
    if target_checks is not None and is_on_same_node:
        # The node's checks already apply to the owner, so the alias check leaves them out.
        health, is_suspect = _state_without_node_checks(target, target_checks)
    else:
        health = target.health
        is_suspect = target.suspect

    is_usable = health in ("passing", "warning")
    status: CheckStatus = "critical"
    if is_usable and not is_suspect:
        status = "passing" if health == "passing" else "warning"
    output = f"Instance {target_name} is {'suspect' if is_suspect else health}."
    return ProbeResult(status, output, is_silent=is_suspect and is_usable)


def _state_without_node_checks(target: Record, own: CheckedInstance) -> _TargetState:
    """Compute the state of an instance from only its own checks and its session."""
    # A silent check at first only makes the instance suspect. It counts toward the health once the
    # silence has lasted too long, which ``is_evicted`` records.
    counted_checks = list[CheckState]()
    has_recent_silence = False
    for check in own.checks:
        if check.is_silent and not own.is_evicted:
            has_recent_silence = True
        else:
            counted_checks.append(check)

    health, _reason = worst(declared=own.declared, why="", checks=counted_checks)
    return _TargetState(health, is_suspect=has_recent_silence or has_silent_session(target))
