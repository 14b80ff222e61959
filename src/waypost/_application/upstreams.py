"""The syntax of a table's ``upstreams``, and the services and hosts that they name."""

import re
from collections.abc import Mapping
from typing import Final

from waypost._protocol.calls.destinations import full_host_of
from waypost._proxy.outbound.upstreams import services_in, validate_host
from waypost.errors import Invalid

_FIXED: Final = re.compile(r"([a-z][a-z0-9+.-]*://)?(?P<name>[\w./-]+)")
_HOST: Final = re.compile(
    r"(?:^|,)"
    r"(?:[\w+.:-]+://(?:[^/?#]*@)?/?)?"  # The scheme and the credentials
    r"([\w.-]+|\[[\da-f:]+\])"  # The host
    r"(?::\d+)?(?=[/?#,;]|$)"  # The port, and the end of the address
    r"(?![^,?]*@)"  # Text before an @ may be a password.
    r"|\bhost(?:addr)?=([\w./-]+)",  # libpq's format
    re.IGNORECASE,
)
"""Matches each host in a list of URLs or of HOST:PORT, or in libpq's format, but no password."""


def services_of_upstreams(upstreams: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the services that each upstream names. The port of a pair of variables names none.

    Raises:
        Invalid: A value is invalid. The error's ``field`` is its key in the program's table.
    """
    # Each value has a neighbor on both sides, because a host and its port may be two variables.
    values = ["", *map(str.strip, upstreams.values()), ""]

    services = dict[str, list[str]]()
    for index, key in enumerate(upstreams):
        previous, value, following = values[index : index + 3]
        try:
            if key.isdecimal():
                services[key] = [_service_at_port(value, int(key))]
            else:
                services[key] = _services_in_variable(value, previous, following)
        except Invalid as error:
            raise Invalid(error.message, field=f"upstreams.{key}") from None
    return services


def names_a_service(text: str) -> bool:
    """Return True if a text has a host under ``.waypost``."""
    return bool(re.search(r"\.waypost\.?(?![\w.@-])", text, re.IGNORECASE))


def outside_host(address: str) -> str:
    """Return a host of an address that is not under ``.waypost``, or "" if there is none.

    The result is safe to show, whereas the rest of the address may be a secret.
    """
    for in_url, in_parameter in _HOST.findall(address):
        host: str = in_url or in_parameter
        if not names_a_service(host):
            return host
    return "" if names_a_service(address) else "an unknown host"


def _service_at_port(value: str, port: int) -> str:
    match = _FIXED.fullmatch(value)
    if match is None or not 0 < port < 65_536:
        raise Invalid(
            'A fixed port leads to a service. Write 9000 = "orders" or 6379 = "tcp://redis".'
        )

    name = match["name"]
    return validate_host(name if name.endswith(".waypost") else full_host_of(name))


def _services_in_variable(value: str, previous: str, following: str) -> list[str]:
    if value.isdecimal():
        if not _is_host(previous):
            raise Invalid(
                "The value has no host under .waypost. Write one, also as a default after :-, or "
                "put a port right after the variable with its host."
            )
        return []

    if _is_host(value) and "://" not in value:
        if not following.isdecimal():
            raise Invalid(
                "The host has no port. Add one, or let the variable with the port follow."
            )
        return [validate_host(value.lower())]

    services = services_in(value)
    if not services:
        raise Invalid(
            'The value has no URL or HOST:PORT under .waypost. Write "http://orders.waypost" or '
            '"orders.waypost:3550", also as a default after :-. See docs/how-to/up.md.'
        )
    return services


def _is_host(value: str) -> bool:
    return bool(_FIXED.fullmatch(value)) and value.lower().endswith(".waypost")
