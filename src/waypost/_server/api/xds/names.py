"""The names: which service a resource's name means, and what a service's resources are named.

A gRPC client asks for the text of its target: ``xds:///orders`` for ``orders``, and
``xds:///orders:8080`` for ``orders:8080``, where the port is no more than what the client will say
as its authority.  A namespace comes behind a dot, or as everywhere else in front of a slash.  What
a name has beside letters, digits and ``-._~/`` is written as in a URL: ``%3A`` for a colon.
"""

from urllib.parse import quote, unquote

from waypost.errors import Invalid
from waypost.model import ServiceName, dotted_name, validate_service


def service_of(name: str) -> ServiceName:
    """Tell which service a resource's name means; empty if it cannot mean any."""
    bare, _, port = name.partition(":")
    if (port and not port.isdecimal()) or bare == "*":  # which stands for all
        return ""
    try:
        return validate_service(unquote(bare))
    except Invalid:
        return ""


def name_of(service: ServiceName) -> str:
    """Name the resources of a service: what a wildcard lists, and what resources refer to."""
    return quote(dotted_name(service), safe="/")
