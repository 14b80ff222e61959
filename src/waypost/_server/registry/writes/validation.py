"""Check the size of a client's commands before they are proposed."""

from collections.abc import Iterable

from waypost._protocol.commands import Attach, Command, Deregister, Detach, DropCheck
from waypost._protocol.field_limits import validate_fields
from waypost._server.catalog.state import Catalog
from waypost.errors import Invalid


def validate_sizes(catalog: Catalog, commands: Iterable[Command]) -> None:
    """Raise ``Invalid`` if a field of any command exceeds its limit.

    Older releases stored names of any length. A command may exceed the limits if it only removes
    such data or renews its lease.
    """
    for command in commands:
        try:
            validate_fields(command)
        except Invalid as error:
            if error.field not in _stored_names(catalog, command):
                raise


def _stored_names(catalog: Catalog, command: Command) -> tuple[str, ...]:
    """Return the fields of a removal or renewal that name existing data."""
    match command:
        case Deregister(service, instance_id) if instance_id in (catalog.service(service) or ()):
            return ("service",)
        case DropCheck(service, instance_id, node, check_id) if catalog.checks.find(
            (service, instance_id), node, check_id
        ):
            return "service", "check_id"
        case Attach(session) | Detach(session) if catalog.sessions.find(session) is not None:
            return ("session",)
        case _:
            return ()
