"""Prevent an old process from modifying an instance that a newer process has taken over.

The catalog starts a new incarnation when a different session registers an existing id. That rule
misses two cases:

- The lease of an instance registered over HTTP is tied to its id, so both processes share it.
- A registration without checks keeps the existing checks, which would still probe the old process.

A registration from a different address is therefore treated as a new process. The decision is
written into the command, so nodes of all versions apply it identically. A request for an
implausibly high incarnation is dropped in the same way, before it can raise the shared counter.
"""

from msgspec.structs import replace

from waypost._protocol.commands import Register, RegisterChecked
from waypost._server.catalog.instances import INCARNATION_MAX, REQUESTED_MAX, superseded
from waypost._server.catalog.rows import Row, has_address_of, unpack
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
    record = (catalog.service(service) or {}).get(instance_id) if incarnation > 0 else None
    if record is not None and incarnation < record.instance.incarnation:
        unwrap(superseded(instance_id, incarnation, record.instance.incarnation))


def with_new_incarnation(
    catalog: Catalog, command: Register | RegisterChecked
) -> Register | RegisterChecked:
    """Assign a new incarnation and drop the old checks if the instance's address has changed."""
    register = command if isinstance(command, Register) else command.register
    given = register.instance
    if given.incarnation > REQUESTED_MAX and not _is_reached(catalog, given):
        unnumbered = replace(register, instance=replace(given, incarnation=0))
        is_plain = isinstance(command, Register)
        return with_new_incarnation(
            catalog, unnumbered if is_plain else replace(command, register=unnumbered)
        )
    service = None if given.incarnation else catalog.services.by_name.get(given.service)
    row = None if service is None else service.rows.get(given.id)
    return command if row is None or has_address_of(row, given) else moved(catalog, command, row)


def moved(
    catalog: Catalog, command: Register | RegisterChecked, row: Row
) -> Register | RegisterChecked:
    """Return ``with_new_incarnation`` for an instance whose current ``row`` has another address."""
    register = command if isinstance(command, Register) else command.register
    given, before = register.instance, unpack(row)
    newest = max(catalog.serial, catalog.revision, before.instance.incarnation)
    # If the session differs, the catalog assigns a new incarnation automatically. An explicit
    # incarnation is therefore needed only if the session is unchanged. The incarnation must not
    # exceed INCARNATION_MAX.
    if register.session == before.session and newest < INCARNATION_MAX:
        given = replace(given, incarnation=newest + 1)
        register = Register(given, register.session, register.health, register.why)
    if isinstance(command, RegisterChecked):
        return RegisterChecked(register, command.checks)
    has_checks = catalog.checks.own((given.service, given.id))
    return RegisterChecked(register, ()) if has_checks else register


def _is_reached(catalog: Catalog, instance: Instance) -> bool:
    """Return True if the registered instance has the requested incarnation or a newer one."""
    record = (catalog.service(instance.service) or {}).get(instance.id)
    return record is not None and record.instance.incarnation >= instance.incarnation
