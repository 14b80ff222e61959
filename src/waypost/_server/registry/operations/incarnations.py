"""Keeps an older copy of an instance from changing a newer one.

The log begins a new incarnation when another session registers an id.  Two cases need more.  An
instance that is registered over HTTP has a lease that belongs to its id, so two copies share it.
And an instance that names no checks keeps those it has, so the registry would go on probing the
older copy.  A registration from another address is therefore taken for another process.  What
follows from that is written into the command, so nodes of every version apply it alike.
"""

import msgspec

from waypost._protocol.commands import Register, RegisterChecked
from waypost._server.catalog.instances import INCARNATION_MAX, superseded
from waypost._server.catalog.rows import has_address_of, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.writes.errors import unwrap
from waypost.model import InstanceId, ServiceName


def validate_incarnation(
    catalog: CatalogReader, service: ServiceName, instance_id: InstanceId, incarnation: int
) -> None:
    """Raise ``Superseded`` if a newer incarnation has this id; 0 stands for any incarnation."""
    record = (catalog.service(service) or {}).get(instance_id)
    if record is not None and 0 < incarnation < record.instance.incarnation:
        unwrap(superseded(instance_id, incarnation, record.instance.incarnation))


def with_new_incarnation(
    catalog: Catalog, command: Register | RegisterChecked
) -> Register | RegisterChecked:
    """Give a registration from another address a new incarnation, without the older checks."""
    register = command if isinstance(command, Register) else command.register
    given = register.instance
    service = None if given.incarnation else catalog.services.by_name.get(given.service)
    row = None if service is None else service.rows.get(given.id)
    if row is None or has_address_of(row, given):
        return command
    newest = max(catalog.serial, catalog.revision)
    # A client may have claimed the highest number.  Then only the session separates incarnations.
    if register.session == unpack(row).session and newest < INCARNATION_MAX:
        given = msgspec.structs.replace(given, incarnation=newest + 1)
        register = msgspec.structs.replace(register, instance=given)
    if isinstance(command, RegisterChecked):
        return RegisterChecked(register, command.checks)
    has_checks = catalog.checks.own((given.service, given.id))
    return RegisterChecked(register, ()) if has_checks else register
