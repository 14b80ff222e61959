"""The rules for registering services and checks that ``/v1/agent`` and ``/v1/catalog`` share.

In Consul, the id of a service or a check is unique on its node. A registration therefore replaces
whatever had that id on the node, even if that was a service of another name or a check of another
service. Clients with different tokens can share a node, so this applies only to the services and
checks that the client may change.
"""

from collections.abc import Mapping
from typing import NamedTuple

from waypost._base.protocol.health_checks import CheckState
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    DropCheck,
    PutCheck,
    Register,
)
from waypost._compat.consul.check_forms import WantedCheck, read_status
from waypost._compat.consul.names import is_plain_id, node_of, qualified_id, service_id_of
from waypost._compat.consul.precedence import may_change, services_on
from waypost._compat.consul.service_forms import WantedService
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.auth.principals import require
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import Instance, Record


class CheckParent(NamedTuple):
    """The instance or the node that a check belongs to. The fields of the other kind are empty.

    The fields are in the order in which the commands ``PutCheck`` and ``DropCheck`` take them.
    """

    service: str = ""
    instance_id: str = ""
    node: str = ""

    @staticmethod
    def of_instance(instance: Instance) -> CheckParent:
        return CheckParent(service=instance.service, instance_id=instance.id)

    @staticmethod
    def of_check(state: CheckState) -> CheckParent:
        return CheckParent(state.service, state.id, state.node)


def choose_instance_id(
    records: Mapping[str, Record], service_id: str, node: str, *, prefers_plain_id: bool
) -> str:
    """Return the Waypost instance id for a Consul service id on a node.

    ``records`` has the current instances of the service. An instance that is already registered
    keeps its id. A new instance gets the id ``ID@NODE``. With ``prefers_plain_id``, it gets the
    unchanged service id instead, if that is a valid instance id and is not taken.
    """
    qualified = qualified_id(service_id, node)
    if qualified in records or not is_plain_id(service_id):
        return qualified

    existing = records.get(service_id)
    if existing is None:
        return service_id if prefers_plain_id else qualified

    instance = existing.instance
    is_same_service = node_of(instance) == node and service_id_of(instance) == service_id
    return service_id if is_same_service else qualified


def require_registration(catalog: CatalogReader, want: WantedService) -> None:
    """Refuse to register a hidden service, before a lookup advises a grant that does not help."""
    if not catalog.shows(want.service):
        require(Register(want.instance(want.service_id, "", "127.0.0.1")))


def remove_same_id(catalog: CatalogReader, node: str, want: WantedService) -> list[Command]:
    """Return the commands that remove the client's other services with the same id on a node."""
    others = services_on(catalog, node, want.service_id, other_than=want.service)
    if not others:
        return []
    return [Deregister(*key_of(record)) for record in others if may_change(catalog, record)]


def put_check(existing: CheckState | None, parent: CheckParent, want: WantedCheck) -> list[Command]:
    """Return the commands that attach a check to an instance or a node.

    ``existing`` is the check that already has the same id on the node, if any. If it has another
    parent, it is removed from there. Its status and output are preserved, unless the new check is a
    manual check.
    """
    check = want.check
    status = read_status(want.status, "critical") if want.status else ""
    # The registry never probes a manual check, so the status in the request must replace the
    # previous status.
    keeps_status = existing is not None and check.kind != "manual"

    if existing is None or CheckParent.of_check(existing) == parent:
        # With the status "", an existing check keeps its status and a new one starts as critical.
        return [PutCheck(*parent, check, "" if keeps_status else status, want.output)]

    # The check moves to another parent, so its status and output must be copied.
    return [
        DropCheck(*CheckParent.of_check(existing), check.id),
        PutCheck(
            *parent,
            check,
            status=existing.status if keeps_status else status,
            output=existing.output if keeps_status else want.output,
        ),
    ]
