"""The syntax of a table's ``upstreams``, and the services and hosts that they name.

The table lists the addresses that a program calls through the proxy. It has three forms::

    [services.web.run.upstreams]
    9000 = "orders"                       # A fixed local port that leads to a service.
    CARTS_URL = "http://carts.waypost"    # A variable with a URL, or with HOST:PORT.
    DB_HOST = "db.waypost"                # A variable with only a host,
    DB_PORT = "5432"                      # directly followed by a variable with its port.

In a file, a value may also use a variable with a default, as in "${URL:-http://carts.waypost}".
Callers replace such variables before they pass the values to this module.
"""

import re
from collections.abc import Mapping
from typing import Final

from waypost._apps.proxy.outbound.upstreams import services_in, validate_host
from waypost._base.protocol.calls.destinations import full_host_of
from waypost.errors import Invalid
from waypost.model._names import written_name

# Matches a service or a host with an optional scheme, as in "orders" or "tcp://db.waypost".
_NAME_WITHOUT_PORT: Final = re.compile(r"([a-z][a-z0-9+.-]*://)?(?P<name>[\w./-]+)")

# Matches each host in a text such as "postgresql://user:secret@db1:5432,db2:5432/shop".
_HOST_IN_URL: Final = (
    r"(?:^|,)"  # The start of the text, or of an item in a list
    r"(?:[\w+.:-]+://(?:[^/?#]*@)?/?)?"  # Optionally "scheme://", "user:password@" and a third "/"
    r"(?P<url_host>[\w.-]+|\[[\da-f:]+\])"  # A name, an IPv4 address, or an IPv6 address in []
    r"(?::\d+)?"  # Optionally a port
    r"(?=[/?#,;]|$)"  # The address must end here.
    r"(?![^,?]*@)"  # If an @ follows, the supposed host may be part of a password.
)

# Matches the host in PostgreSQL's other format, as in "host=db1 dbname=shop".
_HOST_IN_PARAMETER: Final = r"\bhost(?:addr)?=(?P<parameter_host>[\w./-]+)"

_HOST: Final = re.compile(f"{_HOST_IN_URL}|{_HOST_IN_PARAMETER}", re.IGNORECASE)


def services_of_upstreams(upstreams: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the services that each key of ``upstreams`` names.

    A variable with only a port, such as DB_PORT in the module's example, gets an empty list.

    Raises:
        Invalid: A value is invalid. The error's ``field`` is its key in the program's table.
    """
    values = [value.strip() for value in upstreams.values()]

    services = dict[str, list[str]]()
    for index, key in enumerate(upstreams):
        value = values[index]
        previous = values[index - 1] if index > 0 else ""
        following = values[index + 1] if index + 1 < len(values) else ""
        try:
            if key.isdecimal():
                services[key] = [_service_at_port(value, int(key))]
            else:
                services[key] = _services_in_variable(value, previous, following)
        except Invalid as error:
            raise Invalid(error.message, field=f"upstreams.{key}") from None
    return services


def refuse_leaving_namespace(address: str, namespace: str) -> None:
    """Raise ``Invalid`` if an upstream in a namespace names a service without one, as in "/mail".

    The proxy knows a service by its host, and no host stands for such a service.
    """
    match = _NAME_WITHOUT_PORT.fullmatch(address.strip().lower())
    if not namespace or match is None or not match["name"].startswith("/"):
        return

    name = match["name"].lstrip("/").removesuffix(".waypost").removesuffix(".service")
    if "/" not in written_name(name):
        raise Invalid(
            f"An upstream cannot lead from the namespace {namespace} to /{name}, which has none. "
            f"For {namespace}/{name}, remove the slash. Otherwise, move that service into a "
            f"namespace, and name it as in shared/{name}.",
            field="upstream",
        )


def names_a_service(text: str) -> bool:
    """Return True if a text has a host under ``.waypost``."""
    return bool(re.search(r"\.waypost\.?(?![\w.@-])", text, re.IGNORECASE))


def outside_host(address: str) -> str:
    """Return the first host in an address that is not under ``.waypost``.

    The result is safe to show in a message, whereas the rest of the address may be a secret.

    Returns:
        The host, or "" if the address leads only to services under ``.waypost``. If the address
        has no recognizable host at all, the result is the phrase "an unknown host".
    """
    for match in _HOST.finditer(address):
        host = match["url_host"] or match["parameter_host"]
        if not names_a_service(host):
            return host
    return "" if names_a_service(address) else "an unknown host"


def _service_at_port(value: str, port: int) -> str:
    """Return the service to which a fixed port leads, as in ``9000 = "orders"``."""
    match = _NAME_WITHOUT_PORT.fullmatch(value)
    if match is None or not 0 < port < 65_536:
        raise Invalid(
            'A fixed port leads to a service. Write 9000 = "orders" or 6379 = "tcp://redis".'
        )

    name = match["name"]
    return validate_host(name if name.endswith(".waypost") else full_host_of(name))


def _services_in_variable(value: str, previous: str, following: str) -> list[str]:
    """Return the services that the value of a variable names.

    A host and its port may be in two adjacent variables. ``previous`` and ``following`` are
    therefore the values before and after this one in the table, or "" at either end.
    """
    is_only_port = value.isdecimal()
    if is_only_port:
        if not _is_service_host(previous):
            raise Invalid(
                "The value has no host under .waypost. Write one, also as a default after :-, or "
                "put a port right after the variable with its host."
            )
        return []

    is_only_host = _is_service_host(value) and "://" not in value
    if is_only_host:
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


def _is_service_host(value: str) -> bool:
    """Return True if a value is a host under ``.waypost`` without a port."""
    return bool(_NAME_WITHOUT_PORT.fullmatch(value)) and value.lower().endswith(".waypost")
