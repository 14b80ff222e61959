"""Map between xDS resource names and service names.

A gRPC client requests the name in its target, so ``xds:///orders`` requests ``orders`` and
``xds:///orders:8080`` requests ``orders:8080``. The port only affects the client's authority header
and is ignored here. A namespace is written as ``orders.service.team-a.ns`` or ``team-a/orders``.
Characters other than letters, digits and ``-._~/`` are percent-encoded, such as ``%3A`` for a
colon.

Each cluster has three variants, because Envoy has one protocol per cluster, and gRPC rejects some
of Envoy's fields. Envoy uses ``orders`` for HTTP/1.1 and ``orders:h2`` for HTTP/2. The listener
leads a proxyless gRPC client to the routes and the cluster ``orders:grpc``.

For a client whose default namespace is ``team-a``, the name ``orders`` also refers to that service.
``full_resource`` and ``short_resource`` convert such names. The other functions know no default.

The module also defines two names that clients send back in their reports on calls. The name of a
route contains its cluster, and the sub-zone of a group of instances contains their version.
"""

from collections.abc import Callable
from typing import Final, Literal
from urllib.parse import quote, unquote

from waypost._base.net.name_caches import name_cache
from waypost._server.registry.namespaces import full_name, short_name
from waypost.errors import Invalid
from waypost.model import ServiceName, dotted_name, validate_service
from waypost.model._limits import STRING_CHARS_MAX

Variant = Literal["", "h2", "grpc"]
HTTP1: Final = ""
HTTP2: Final = "h2"
GRPC: Final = "grpc"

# The text before the cluster in a route's name, which distinguishes it from Envoy's own routes.
ROUTE_PREFIX: Final = "waypost:"

# The number of parsed names to cache. One step of a stream parses each of its names many times.
_CACHED: Final = 512


def service_of(name: str) -> ServiceName:
    """Return the service that a resource name refers to, or "" if the name is invalid."""
    return _parse_cached(name) if len(name) <= STRING_CHARS_MAX else _parse(name)


def _parse(name: str) -> ServiceName:
    bare, _, suffix = name.partition(":")
    is_port_or_variant = suffix.isdecimal() or suffix in (HTTP1, HTTP2, GRPC)
    # "*" is the xDS wildcard, not a service name.
    if not is_port_or_variant or bare == "*":
        return ""
    try:
        return validate_service(unquote(bare))
    except Invalid:
        return ""


_parse_cached: Final = name_cache(_CACHED)(_parse)


def variant_of(name: str) -> Variant:
    suffix = name.partition(":")[2]
    if suffix == HTTP2:
        return HTTP2
    if suffix == GRPC:
        return GRPC
    return HTTP1


def is_canonical(name: str) -> bool:
    """Return True if ``name_of`` returns this spelling for one of Envoy's clusters."""
    variant = variant_of(name)
    return variant != GRPC and name == name_of(service_of(name), variant)


def name_of(service: ServiceName, variant: Variant = HTTP1) -> str:
    """Return a service's canonical resource name, as used in wildcard results and references."""
    name = quote(dotted_name(service), safe="/")
    return f"{name}:{variant}" if variant else name


def full_resource(name: str, namespace: str) -> str:
    """Apply a client's default namespace to a resource name that the client has sent.

    In the namespace ``team-a``, ``orders:h2`` becomes ``orders.service.team-a.ns:h2``.
    """
    return _renamed(name, full_name, namespace)


def short_resource(name: str, namespace: str) -> str:
    """Return the name under which a client with a default namespace receives a resource.

    This is the reverse of ``full_resource``.
    """
    return _renamed(name, short_name, namespace)


def _renamed(name: str, convert: Callable[[str, str], str], namespace: str) -> str:
    """Convert the service in a resource name, and keep the suffix. An invalid name is unchanged."""
    service = service_of(name) if namespace else ""
    if not service:
        return name
    _, colon, suffix = name.partition(":")
    return name_of(convert(service, namespace)) + colon + suffix


def sub_zone_of(version: str, weight: int) -> str:
    return f"version-{version}-weight-{weight}"


def version_in(sub_zone: str) -> str:
    """Return the version in a result of ``sub_zone_of``, or "" for any other sub-zone."""
    return sub_zone.rpartition("-weight-")[0].removeprefix("version-")
