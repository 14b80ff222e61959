"""The parts of a service name: ``[NAMESPACE/]SERVICE[~LANE]``.

A dot is an ordinary character. Where a slash is impossible, ``team-a/orders`` is written as in
Consul's DNS names: ``orders.service.team-a.ns``. No name depends on the namespaces that exist.

The instances of a lane are stored under a name of their own. A lookup of the service therefore
cannot return them, whichever API it uses.
"""

import re
import shlex
from typing import Final

from waypost.errors import Invalid, shortened

LANE_MARK: Final = "~"
"""The separator of a service and its lane. It needs no escaping in a URL or inside a shell word."""

_LABEL: Final = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_NAMESPACED: Final = re.compile(rf"({_LABEL})/([\w.-]+)(~{_LABEL})?", re.ASCII)
_DOTTED: Final = re.compile(
    rf"([\w.-]+)\.service\.({_LABEL})\.ns(\.{_LABEL})?(~{_LABEL})?", re.ASCII | re.IGNORECASE
)
"""Matches a service, its namespace, and optionally a site and a lane."""
LANE_PATTERN: Final = f"^({_LABEL})?$"
"""The JSON Schema pattern of a lane that may be empty."""
NAMESPACE_PATTERN: Final = f"^/?({_LABEL})?$"
"""The JSON Schema pattern of a namespace that may be empty, or "/" for none."""
_is_label: Final = re.compile(_LABEL).fullmatch


def lane_name(service: str, lane: str) -> str:
    """Return the name under which a service's instances in a lane are stored."""
    return f"{service}{LANE_MARK}{lane}" if lane else service


def split_lane(name: str) -> tuple[str, str]:
    """Return the service and the lane in a name. The lane of an ordinary name is ""."""
    service, _, lane = name.rpartition(LANE_MARK)
    return (service, lane) if service and _is_label(lane) else (name, "")


def is_lane(name: str) -> bool:
    """Return True if a name refers to the instances of a service in a lane."""
    return LANE_MARK in name and split_lane(name)[1] != ""


def validate_lane(lane: str) -> str:
    """Return a lane in lowercase, or raise ``Invalid`` unless it is a DNS label."""
    return _validate_label(lane, "lane", "fix-42")


def validate_namespace(namespace: str) -> str:
    """Return a namespace in lowercase, or raise ``Invalid`` unless it is a DNS label."""
    return _validate_label(namespace, "namespace", "staging")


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
    return name if not namespace or "/" in written_name(name) else f"{namespace}/{name}"


def command_argument(full_name: str) -> str:
    """Quote a service's full name for a suggested command.

    A name without a namespace gets a leading slash, so that the reader's default does not apply.
    """
    return shlex.quote(full_name if namespace_of(full_name) else f"/{full_name}")


def written_name(name: str) -> str:
    """Convert ``orders.service.team-a.ns`` to ``team-a/orders``, and keep other names."""
    found = "." in name and _DOTTED.fullmatch(name)
    return "{1}/{0}{2}{3}".format(*found.groups("")) if found else name


def dotted_name(name: str) -> str:
    """Convert ``team-a/orders`` to ``orders.service.team-a.ns``, and keep other names."""
    found = "/" in name and _NAMESPACED.fullmatch(name)
    return "{1}.service.{0}.ns{2}".format(*found.groups("")) if found else name


def _validate_label(text: str, field: str, example: str) -> str:
    if not _is_label(text):
        raise Invalid(
            f"{shortened(text, 80)!r} is not a valid {field}. Use 1 to 63 letters, digits and "
            f"inner hyphens, such as {example!r}.",
            field=field,
        )
    return text.lower()
