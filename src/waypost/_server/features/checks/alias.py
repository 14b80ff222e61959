"""Evaluate alias checks, which mirror the health of another instance.

An alias check ignores the target's node checks if both instances are on the same node, because node
checks already apply to every instance on that node.

An instance is *suspect* while it is silent, which means that its renewals or responses have stopped
but no failure is confirmed. Silent checks affect its health only once it has been *evicted* for
that silence. The alias check of a suspect target is critical, and is silent too if the target is
otherwise usable.
"""

from waypost._protocol.health_checks import CheckState, CheckStatus, alias_target, worst
from waypost._server.catalog.leases import has_silent_session
from waypost._server.catalog.state import Catalog
from waypost._server.features.checks.probe_result import ProbeResult


def result_of_alias(catalog: Catalog, state: CheckState) -> ProbeResult:
    """Return the result of an alias check, based on the health of its target instance."""
    target = state.check.target
    service, instance_id = alias_target(state.check)
    record = catalog.find(service, instance_id)
    if record is None:
        return ProbeResult("critical", f"Instance {target} is not registered.")

    health = record.health
    is_suspect = record.suspect
    checked = catalog.checks.instances.get((service, instance_id))
    owner = catalog.find(state.service, state.id)  # The instance that has the alias check
    is_on_same_node = owner is not None and owner.instance.node == record.instance.node
    if checked is not None and is_on_same_node:
        # Compute the health again from only the target's own checks, without those of its node.
        counted = [check for check in checked.checks if checked.is_evicted or not check.is_silent]
        health, _ = worst(checked.declared, "", counted)
        has_ignored_silent_check = len(counted) < len(checked.checks)
        is_suspect = has_ignored_silent_check or has_silent_session(record)

    is_usable = health in ("passing", "warning")
    status: CheckStatus = "critical"
    if is_usable and not is_suspect:
        status = "passing" if health == "passing" else "warning"
    output = f"Instance {target} is {'suspect' if is_suspect else health}."
    return ProbeResult(status, output, is_silent=is_suspect and is_usable)
