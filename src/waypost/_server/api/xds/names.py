"""Map between xDS resource names and service names.

A gRPC client requests the name in its target, so ``xds:///orders`` requests ``orders`` and
``xds:///orders:8080`` requests ``orders:8080``. The port only affects the client's authority header
and is ignored here. A namespace can be written as ``orders.team-a`` or ``team-a/orders``.
Characters other than letters, digits and ``-._~/`` are percent-encoded, such as ``%3A`` for a
colon.

The cluster ``orders:v=2.15`` contains one version of a service, and receives the calls that are
pinned to that version.

Clients repeat two other names in their reports. The name of a route contains its cluster, and the
sub-zone of a locality contains the version of its instances.
"""

from typing import Final
from urllib.parse import quote, unquote

from waypost.errors import Invalid
from waypost.model import ServiceName, dotted_name, validate_service

_VERSION: Final = ":v="
ROUTE_PREFIX: Final = "waypost:"
"""The text before the cluster in a route's name, which tells the route from Envoy's other ones."""


def service_of(name: str) -> ServiceName:
    """Return the service that a resource name refers to, or "" if the name is invalid."""
    bare, _, port = name.partition(_VERSION)[0].partition(":")
    # "*" is the xDS wildcard, not a service name.
    if (port and not port.isdecimal()) or bare == "*":
        return ""
    try:
        return validate_service(unquote(bare))
    except Invalid:
        return ""


def version_of(name: str) -> str:
    """Return the version that a resource name selects, or "" if it refers to the whole service."""
    return unquote(name.partition(_VERSION)[2])


def is_canonical(name: str) -> bool:
    """Return True if ``name_of`` returns this spelling of a name."""
    return name == name_of(service_of(name), version_of(name))


def name_of(service: ServiceName, version: str = "") -> str:
    """Return a service's canonical resource name, as used in wildcard results and references."""
    name = quote(dotted_name(service), safe="/")
    return name + _VERSION + quote(version) if version else name


def sub_zone_of(version: str, weight: int) -> str:
    """Return the sub-zone for the instances of one version and weight."""
    return f"version-{version}-weight-{weight}"


def version_in(sub_zone: str) -> str:
    """Return the version in a result of ``sub_zone_of``, or "" for any other sub-zone."""
    return sub_zone.rpartition("-weight-")[0].removeprefix("version-")
