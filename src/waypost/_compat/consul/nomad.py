"""The ``nomad`` grant, with which a Nomad client manages the services of the jobs on its machine.

The grant covers the services on one machine whose ids have Nomad's prefix, and applies only to
``/v1/agent``. Nomad registers a job's service with the job's token, so the job's identity owns the
service. Three things then need special rules:

1. Nomad removes the service and changes its checks with Nomad's own token, which has no permission
   for that service. ``with_job_permission`` gives it the permission for one write.
2. When a task restarts, Nomad 1.11.3 removes the service and registers it again with its own token.
   ``acting_as_job`` attributes that registration to the job.
3. Nomad finds services and checks by id. Another tenant on the machine could register another entry
   with the same id, for example a failing check that makes Nomad restart the job's task. Nomad
   therefore sees only the original entry of each id, which ``originality`` and ``original_check``
   recognize.

Source: ``sync`` in Nomad's ``command/agent/consul/service_client.go``.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants, Identity, covers
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.health_checks import CheckState, NodeName
from waypost._compat.consul.call import Call
from waypost._compat.consul.names import qualified_id, service_id_of, shown_name
from waypost._compat.consul.precedence import may_change
from waypost._server.catalog.access.advice import Grant
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL, identity_grants, using_principal
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import Instance, Record

# The start of the id of a job's service, which is `_nomad-task-ALLOCATION-TASK-NAME-PORT`.
_SERVICE_PREFIX: Final = "_nomad-task-"

# A claim in the JWT with which Nomad logs in for a service. No task gets that JWT or its token.
_SERVICE_CLAIM: Final = "nomad_service"


def is_nomad_of(node: NodeName) -> bool:
    machines = identity_grants(PRINCIPAL.get()).nomad
    return bool(machines) and covers(machines, node)


def is_of_job(record: Record) -> bool:
    return service_id_of(record.instance).startswith(_SERVICE_PREFIX)


class Originality(NamedTuple):
    """The signs that a service is the original of its id, from the strongest to the weakest.

    Of the services with one id, the one with the greatest value counts as the original.
    """

    is_own: bool  # True if the client may change the service even without the `nomad` grant.

    # True if only Nomad can have the token of the service's owner, so that Nomad has chosen the id.
    is_proven: bool

    # True if the id has Nomad's prefix and contains the service's name. This is only a guess.
    looks_original: bool


def originality(features: Features, catalog: CatalogReader, record: Record) -> Originality:
    """Return the signs that a service is an original. ``catalog`` is the client's view."""
    # Owners and trust rules are not part of a client's view. A trust rule lists the claims that a
    # JWT must have to log in as one of the rule's identities.
    unfiltered = features.registry.node.catalog
    owner = unfiltered.owners.owner_of(key_of(record))
    trust_rule = unfiltered.identities.rules.get(rule_name_of(owner))
    requires_nomad_claim = trust_rule is not None and _SERVICE_CLAIM in dict(trust_rule.globs)

    instance = record.instance
    has_name_in_id = f"-{shown_name(instance)}-".lower() in service_id_of(instance).lower()
    return Originality(
        is_own=may_change(catalog, record),
        is_proven=requires_nomad_claim,
        looks_original=has_name_in_id and is_of_job(record),
    )


def original_check(call: Call, node: NodeName, check_id: str) -> CheckState | None:
    """Return the original among the checks with this id on a node's services, or None.

    The originality of a check's service decides. In a tie, the first instance that used the id
    wins, and after that a passing check, because Nomad restarts a task whose check fails.
    """
    first_user = call.state.nomad_history.check_ids.first_user(node, check_id)

    def rank(candidate: tuple[Record, CheckState]) -> tuple[Originality, bool, bool]:
        record, state = candidate
        is_of_first_user = (state.service, state.id) == first_user
        is_passing = state.status == "passing"
        return originality(call.features, call.reads.catalog, record), is_of_first_user, is_passing

    candidates = _checks_with_id(call, node, check_id)
    if not candidates:
        return None
    _, original = max(candidates, key=rank)
    return original


def _checks_with_id(call: Call, node: NodeName, check_id: str) -> list[tuple[Record, CheckState]]:
    """Return the visible checks with this id on a node's services, each with its instance."""
    catalog = call.reads.catalog
    unfiltered = call.features.registry.node.catalog  # Only this one has an index by check id.

    checks: list[tuple[Record, CheckState]] = []
    for service, instance_id in unfiltered.checks.instances_with(node, check_id):
        record = catalog.find(service, instance_id) if catalog.shows(service) else None
        if record is None:
            continue
        states = catalog.checks.own((service, instance_id))
        checks += [(record, state) for state in states if state.check.id == check_id]
    return checks


def find_job_check(call: Call, node: NodeName, check_id: str) -> CheckState | None:
    """Return the check with this id on a node if the ``nomad`` grant covers it, or None."""
    if not is_nomad_of(node):
        return None
    state = original_check(call, node, check_id)
    if state is None:
        return None

    record = call.reads.catalog.find(state.service, state.id)
    return state if record is not None and is_of_job(record) else None


def with_job_permission(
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
        missing = [Grant("nomad", node)]
        if not principal.identity.grants.resolve:  # An identity cannot have only the first grant.
            missing.append(Grant("resolve", record.instance.service))
        raise principal.denied(f"remove Nomad's services on {node!r}", *missing)
    grants = Grants(operate=(record.instance.service,))

    # This runs again when a write is retried, and the grant may have been withdrawn by then.
    def identity_to_use(own: Identity) -> Identity:
        return replace(own, grants=grants) if covers(own.grants.nomad, node) else own

    return using_principal(principal.acting_as(identity_to_use))


def acting_as_job(call: Call, node: NodeName, instance: Instance) -> AbstractContextManager[None]:
    """Return a context in which a client with the ``nomad`` grant writes as an instance's job.

    The job is the identity that owns, or has recently owned, an instance with this name and id on
    this node. The id contains the allocation's id, so one job cannot obtain another's name in this
    way. A client without the grant keeps its own identity.
    """
    principal = PRINCIPAL.get()
    service_id = service_id_of(instance)
    if principal is None or not service_id.startswith(_SERVICE_PREFIX):
        return nullcontext()
    key = instance.service, qualified_id(service_id, node)
    job_name = call.state.nomad_history.former_owners.owner_of(key)

    # This runs again when a write is retried, and either identity may have changed by then.
    def identity_to_use(own: Identity) -> Identity:
        if not covers(own.grants.nomad, node):
            return own
        job = call.registry.node.catalog.identities.by_name.get(job_name)
        if job is None or not job.credentials or job.grants.admin:
            return own  # Nomad must not act as a revoked identity or as an admin.
        return job

    return using_principal(principal.acting_as(identity_to_use))
