"""Alias checks: an instance is as healthy as the instance that its check names.

The checks of a node count for every instance on it.  If both instances are on the same node, these
checks are therefore left out here.
"""

import contextlib

from waypost._protocol.health_checks import Check, CheckState, CheckStatus, worst
from waypost._server.catalog.state import Catalog
from waypost._server.probes.probe_result import ProbeResult
from waypost.errors import Invalid
from waypost.model import InstanceKey, validate_service


def target_of(check: Check) -> InstanceKey:
    """The service and the id of the instance that an alias check names; it need not exist."""
    service, _, instance_id = check.target.rpartition("/")
    with contextlib.suppress(Invalid):
        service = validate_service(service)
    return service, instance_id


def result_of_alias(catalog: Catalog, state: CheckState) -> ProbeResult:
    """The result of an alias check: the health of the instance that it names."""
    target, (service, instance_id) = state.check.target, target_of(state.check)
    record = (catalog.service(service) or {}).get(instance_id)
    if record is None:
        return ProbeResult("critical", f"{target} is not registered")
    health, held = record.health, catalog.checks.instances.get((service, instance_id))
    owner = (catalog.service(state.service) or {}).get(state.id)
    if held is not None and owner is not None and owner.instance.node == record.instance.node:
        health, _ = worst(held.declared, "", held.checks)
    status: CheckStatus = "critical"
    if health in ("passing", "warning") and not record.suspect:
        status = "passing" if health == "passing" else "warning"
    return ProbeResult(status, f"{target} is {'suspect' if record.suspect else health}")
