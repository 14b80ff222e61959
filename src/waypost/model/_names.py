"""The parts of a service name: ``[NAMESPACE/]SERVICE``.

A dot is an ordinary character. Where a slash is impossible, ``team-a/orders`` is written as in
Consul's DNS names: ``orders.service.team-a.ns``. A name is parsed by its syntax alone, so
``orders.team-a`` never refers to the namespace ``team-a``, even if that namespace exists.
"""

import re
import shlex
from typing import Final

from waypost.errors import Invalid, shortened

_LABEL: Final = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_NAMESPACED: Final = re.compile(rf"({_LABEL})/([\w.-]+)", re.ASCII)

# Matches a service, its namespace, and optionally a site.
_DOTTED: Final = re.compile(
    rf"([\w.-]+)\.service\.({_LABEL})\.ns(\.{_LABEL})?", re.ASCII | re.IGNORECASE
)

# The JSON Schema pattern of a namespace that may be empty, or "/" for none.
NAMESPACE_PATTERN: Final = f"^/?({_LABEL})?$"

_is_label: Final = re.compile(_LABEL).fullmatch


def validate_namespace(namespace: str) -> str:
    """Return a namespace in lowercase, or raise ``Invalid`` unless it is a DNS label."""
    if not _is_label(namespace):
        raise Invalid(
            f"{shortened(namespace, 80)!r} is not a valid namespace. Use 1 to 63 letters, digits "
            "and inner hyphens, such as 'staging'.",
            field="namespace",
        )
    return namespace.lower()


def namespace_of(name: str) -> str:
    """Return the namespace in a canonical service name, or "" if the name has none."""
    namespace, slash, _ = name.partition("/")
    return namespace if slash else ""


def qualified(name: str, namespace: str) -> str:
    """Return the full name that a service name has for a process with a default namespace.

    A name that has a namespace is unchanged. A leading slash stands for no namespace, so
    ``/orders`` is the service ``orders``.
    """
    if name.startswith("/"):
        return name[1:]
    if not namespace or "/" in written_name(name):
        return name
    return f"{namespace}/{name}"


def command_argument(full_name: str) -> str:
    """Quote a service's full name for a suggested command.

    A name without a namespace gets a leading slash, so that the reader's default does not apply.
    """
    return shlex.quote(full_name if namespace_of(full_name) else f"/{full_name}")


def written_name(name: str) -> str:
    """Convert ``orders.service.team-a.ns`` to ``team-a/orders``, and keep other names."""
    match = _DOTTED.fullmatch(name) if "." in name else None
    if match is None:
        return name
    service, namespace, site_suffix = match.groups("")
    return f"{namespace}/{service}{site_suffix}"


def dotted_name(name: str) -> str:
    """Convert ``team-a/orders`` to ``orders.service.team-a.ns``, and keep other names."""
    match = _NAMESPACED.fullmatch(name) if "/" in name else None
    if match is None:
        return name
    namespace, service = match.groups()
    return f"{service}.service.{namespace}.ns"
