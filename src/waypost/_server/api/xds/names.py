"""Map between xDS resource names and service names.

A gRPC client requests the name in its target, so ``xds:///orders`` requests ``orders`` and
``xds:///orders:8080`` requests ``orders:8080``. The port only affects the client's authority header
and is ignored here. A namespace can be written as ``orders.team-a`` or ``team-a/orders``.
Characters other than letters, digits and ``-._~/`` are percent-encoded, such as ``%3A`` for a
colon.
"""

from urllib.parse import quote, unquote

from waypost.errors import Invalid
from waypost.model import ServiceName, dotted_name, validate_service


def service_of(name: str) -> ServiceName:
    """Return the service that a resource name refers to, or "" if the name is invalid."""
    bare, _, port = name.partition(":")
    # "*" is the xDS wildcard, not a service name.
    if (port and not port.isdecimal()) or bare == "*":
        return ""
    try:
        return validate_service(unquote(bare))
    except Invalid:
        return ""


def name_of(service: ServiceName) -> str:
    """Return a service's canonical resource name, as used in wildcard results and references."""
    return quote(dotted_name(service), safe="/")
