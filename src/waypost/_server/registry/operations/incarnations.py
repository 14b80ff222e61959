"""Prevent an old process from modifying an instance that a newer process has taken over.

An *incarnation* is a number that distinguishes the successive registrations of one instance id. The
catalog starts a new incarnation when an existing id is registered by a different session or with a
different address. This module adjusts such a registration before it is written to the log:

- It drops the existing health checks, which would still probe the old process.
- It drops a request for an implausibly high incarnation, which could exhaust the counter from which
  the catalog numbers new incarnations.
"""

from msgspec.structs import replace

from waypost._protocol.generated_ids import is_generated
from waypost._protocol.native.commands import Register, RegisterChecked
from waypost._server.catalog.instances.registrations import REQUESTED_MAX, superseded
from waypost._server.catalog.rows import has_address_of, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.writes.errors import unwrap
from waypost.model import Instance, InstanceId, ServiceName


def validate_incarnation(
    catalog: CatalogReader, service: ServiceName, instance_id: InstanceId, incarnation: int
) -> None:
    """Raise ``Superseded`` if the registered instance is newer than ``incarnation``.

    The check is skipped if ``incarnation`` is 0.
    """
    record = catalog.find(service, instance_id) if incarnation > 0 else None
    if record is not None and incarnation < record.instance.incarnation:
        refusal = superseded(instance_id, incarnation, record.instance.incarnation)
        unwrap(refusal)  # This raises the refusal as an exception.


def prepare_takeover(
    catalog: Catalog, command: Register | RegisterChecked
) -> Register | RegisterChecked:
    """Prepare a registration that may take over the id of another process."""
    register = command if isinstance(command, Register) else command.register
    instance = register.instance
    if instance.incarnation > REQUESTED_MAX and not _is_reached(catalog, instance):
        # Start again with the incarnation 0, which lets the catalog choose the number.
        unnumbered = replace(register, instance=replace(instance, incarnation=0))
        if isinstance(command, Register):
            return prepare_takeover(catalog, unnumbered)
        return prepare_takeover(catalog, replace(command, register=unnumbered))

    if instance.incarnation:  # Only a registration without an incarnation replaces the checks.
        return command

    service = catalog.services.by_name.get(instance.service)
    row = None if service is None else service.rows.get(instance.id)
    if row is None:
        return command

    is_same_process = has_address_of(row, instance)
    checked_instances = catalog.checks.instances  # Without any, the row need not be unpacked.
    if is_same_process and checked_instances and is_generated(instance.id):
        # A provider with a generated id does not expect the checks of an earlier process at the
        # same address, so the session must be the same too.
        is_same_process = unpack(row).session == register.session
    return command if is_same_process else without_old_checks(catalog, command)


def without_old_checks(
    catalog: Catalog, command: Register | RegisterChecked
) -> Register | RegisterChecked:
    """Return a command that also replaces the checks of an instance's previous process."""
    if isinstance(command, Register):
        instance = command.instance
        if catalog.checks.own((instance.service, instance.id)):
            return RegisterChecked(command, ())
    return command


def _is_reached(catalog: Catalog, instance: Instance) -> bool:
    """Return True if the registered instance has the requested incarnation or a newer one."""
    record = catalog.find(instance.service, instance.id)
    return record is not None and record.instance.incarnation >= instance.incarnation
