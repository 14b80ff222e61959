"""The ``nomad`` grant, with which a Nomad client manages the services of the jobs on its machine.

The grant covers the services on one machine whose ids have Nomad's prefix, and applies only to
``/v1/agent``. It follows ``sync`` in Nomad's ``command/agent/consul/service_client.go``:

- Nomad registers a job's service with the job's token, but removes the service and its checks with
  its own token.
- When a task restarts, Nomad removes the group's services and loses their tokens. It then registers
  them again, and updates their TTL checks, with its own token. Waypost accepts such a registration
  only for a name and an id that a job has registered on that machine, and attributes it to the job.
  The id contains the allocation's id, so one job cannot obtain another's name in this way.
- Nomad looks up services and checks by id, and removes the listed ids that it does not know.
  Another tenant can copy an id, so Nomad sees only one entry for each id (see ``originality``).
- Nomad logs in for a service with a JWT that has the claim ``nomad_service``, and gives neither the
  JWT nor the token to a task. If a trust rule requires that claim, Nomad has therefore chosen the
  ids of all services that the rule's identities own.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from msgspec.structs import replace

from waypost._compat.consul.call import Call
from waypost._compat.consul.catalog_view import may_change
from waypost._compat.consul.names import qualified_id, service_id_of, shown_name
from waypost._protocol.access.identities import Grants, Identity, covers
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.health_checks import CheckState, NodeName
from waypost._server.catalog.denials import denied
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    Principal,
    identity_grants,
    using_principal,
)
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import Instance, Record

_SERVICE_PREFIX: Final = "_nomad-task-"
_SERVICE_CLAIM: Final = "nomad_service"


def is_nomad_of(node: NodeName) -> bool:
    """Return True if the current principal has the ``nomad`` grant for a machine."""
    principal = PRINCIPAL.get()
    machines = identity_grants(principal).nomad
    return bool(machines) and covers(machines, node)


def is_of_job(record: Record) -> bool:
    """Return True if an instance has the id of a service in a Nomad job."""
    return service_id_of(record.instance).startswith(_SERVICE_PREFIX)


def originality(features: Features, catalog: CatalogReader, record: Record) -> tuple[bool, ...]:
    """Return a sort key that puts a service of Nomad or of a job before the copies of its id.

    A service that the caller may change comes first. Next is one whose owner's trust rule requires
    Nomad's claim, which proves that Nomad chose the id. The last criterion is only a guess: the
    service's name is in its id, which is ``_nomad-task-ALLOCATION-TASK-NAME-PORT`` for a job.
    """
    instance = record.instance
    stored = features.registry.node.catalog
    owner = stored.owners.owner_of(key_of(record))
    rule = stored.identities.rules.get(rule_name_of(owner))
    is_from_nomad = rule is not None and _SERVICE_CLAIM in dict(rule.globs)

    has_name_in_id = f"-{shown_name(instance)}-".lower() in service_id_of(instance).lower()
    looks_original = has_name_in_id and is_of_job(record)

    # False sorts first, so each preferred property is negated.
    return not may_change(catalog, record), not is_from_nomad, not looks_original


def original_check(call: Call, node: NodeName, check_id: str) -> CheckState | None:
    """Return the check that Nomad sees among those with this id on a node's services, or None."""
    features = call.features
    catalog = call.reads.catalog
    # The instance that was the first to use this check id, if it is known.
    first = call.state.former_owners.first_with_check(node, check_id)

    candidates: list[tuple[Record, CheckState]] = []
    for service, instance_id in features.registry.node.catalog.checks.owners(node, check_id):
        record = catalog.find(service, instance_id) if catalog.shows(service) else None
        if record is None:
            continue
        states = catalog.checks.own((service, instance_id))
        candidates += [(record, state) for state in states if state.check.id == check_id]
    if not candidates:
        return None

    def order(pair: tuple[Record, CheckState]) -> tuple[bool, ...]:
        # Nomad restarts a task whose check fails, so prefer a passing check if nothing else helps.
        record, state = pair
        is_later = (state.service, state.id) != first
        return *originality(features, catalog, record), is_later, state.status != "passing"

    _, original = min(candidates, key=order)
    return original


def job_check(call: Call, node: NodeName, check_id: str) -> CheckState | None:
    """Return the check with this id on a node if the ``nomad`` grant covers it, or None."""
    if not is_nomad_of(node):
        return None
    state = original_check(call, node, check_id)
    if state is None:
        return None

    record = call.reads.catalog.find(state.service, state.id)
    return state if record is not None and is_of_job(record) else None


def cleaning_up(
    catalog: CatalogReader, node: NodeName, record: Record | None
) -> AbstractContextManager[None]:
    """Return a context in which a ``nomad`` grant permits changing an instance on a node.

    The block must change only this instance, because the permission applies to its whole service.

    Raises:
        Denied: The instance belongs to a job, and the principal has no grant that covers it.
    """
    principal = PRINCIPAL.get()
    if principal is None or record is None or may_change(catalog, record) or not is_of_job(record):
        return nullcontext()
    if not is_nomad_of(node):
        raise denied(principal.identity, f"remove Nomad's services on {node!r} (--nomad)")
    grants = Grants(operate=(record.instance.service,))
    return _in_role(principal, node, lambda own: replace(own, grants=grants))


def restoring(call: Call, node: NodeName, instance: Instance) -> AbstractContextManager[None]:
    """Return a context in which a ``nomad`` grant permits writing as the job of an instance."""
    principal = PRINCIPAL.get()
    service_id = service_id_of(instance)
    if principal is None or not service_id.startswith(_SERVICE_PREFIX):
        return nullcontext()
    name = call.state.former_owners.owner_of((instance.service, qualified_id(service_id, node)))

    def role(own: Identity) -> Identity:
        """Return the job's identity, unless it is gone, has no credentials or is an admin."""
        job = call.registry.node.catalog.identities.by_name.get(name)
        if job is None or not job.credentials or job.grants.admin:
            return own
        return job

    return _in_role(principal, node, role)


def _in_role(
    principal: Principal, node: NodeName, role: Callable[[Identity], Identity]
) -> AbstractContextManager[None]:
    """Return a context in which a principal has a role while its ``nomad`` grant covers a node."""

    def identity_of(own: Identity) -> Identity:
        return role(own) if covers(own.grants.nomad, node) else own

    return using_principal(principal.acting_as(identity_of))
