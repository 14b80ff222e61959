"""Start and end the enforcement of mutual TLS for a service.

The setting is independent of the service's declaration, so a file that omits it cannot end it.
"""

from typing import Final

from waypost._protocol.access.mutual_tls import has_mutual_tls
from waypost._protocol.native.commands import Outcome, Refused, SetMutualTls
from waypost._server.catalog.routing import announce, recording_call_settings
from waypost._server.catalog.state import Catalog
from waypost.errors import Invalid, Rejected
from waypost.model import Instance

ENFORCED_MAX: Final = 16_000
"""The maximum number of enforced services, which equals that of identities."""
TOO_MANY: Final = Refused(
    Invalid.code,
    f"The limit of {ENFORCED_MAX} enforced services has been reached. Run 'waypost mtls SERVICE "
    "--back' for the retired ones.",
)


def set_mutual_tls(catalog: Catalog, command: SetMutualTls) -> Outcome:
    service = command.service
    enforced = catalog.enforced
    if command.is_enforced == (service in enforced):
        return 0
    if command.is_enforced and len(enforced) >= ENFORCED_MAX:
        return TOO_MANY

    with recording_call_settings(catalog, service):
        if command.is_enforced:
            enforced[service] = catalog.revision
        else:
            del enforced[service]
    announce(catalog, service)
    return 1


def refusal_of_plaintext(catalog: Catalog, instance: Instance) -> Refused | None:
    """Return a refusal if an instance without an inbound proxy belongs to an enforced service."""
    service = instance.service
    if service not in catalog.enforced or has_mutual_tls(instance):
        return None
    return Refused(
        Rejected.code,
        f"The service {service!r} enforces mutual TLS. Start it with 'waypost run --mtls'.",
    )
