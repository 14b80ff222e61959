"""The addresses that a program calls on this machine, and which of them lead through the proxy.

An *upstream* is a key of the program's table ``upstreams``. It is a variable or a fixed port::

    [services.web.run.upstreams]
    9000 = "orders"
    CARTS_URL = "${CARTS:-http://carts.waypost}"

An address normally names a service, and leads through the proxy. In the second line, that is only
the *default* of the variable CARTS. If a machine sets CARTS to "https://carts.example.com", the
upstream has an *outside* address, which bypasses the proxy.
"""

from collections.abc import Container, Mapping
from typing import NamedTuple

from waypost._application import variables
from waypost._application.programs import FileProgram
from waypost._application.scope import Scope
from waypost._application.upstreams import names_a_service, outside_host, services_of_upstreams
from waypost._application.variables import Environment
from waypost._proxy.outbound.upstreams import services_in
from waypost.errors import Invalid


class OutsideAddress(NamedTuple):
    """An address that has replaced an upstream's default under ``.waypost``."""

    variable: str
    origin: str
    """Where the variable is set, for messages."""
    host: str
    """The address's host, or "an unknown host". The rest may be a secret."""


def outside_addresses(program: FileProgram, environment: Environment) -> dict[str, OutsideAddress]:
    """Return the upstreams that bypass the proxy, by key. Other variables need not be set."""
    scope = Scope.load(program, environment, program.variable_names)
    return find_outside_addresses(scope.adding_env_entries())


def find_outside_addresses(scope: Scope) -> dict[str, OutsideAddress]:
    """Return the upstreams that bypass the proxy with the variables of a scope, by key."""
    addresses = dict[str, OutsideAddress]()
    for key, text in scope.program.table.upstreams.items():
        for name in _replaceable_in(str(text)):
            value = scope.values.get(name, "").strip()
            host = outside_host(value) if value else ""
            if host:
                addresses[key] = OutsideAddress(name, scope.origin_of(name), host)
                break
    return addresses


def replaceable_variables(program: FileProgram) -> list[str]:
    """Return the variables that could replace an upstream's default with an outside address."""
    names = set[str]()
    for text in program.table.upstreams.values():
        names.update(_replaceable_in(str(text)))
    return sorted(names)


def _replaceable_in(text: str) -> list[str]:
    """Return the variables in a text whose default names a service."""
    return [name for name, default in variables.references_in(text) if names_a_service(default)]


def expand_addresses(scope: Scope) -> dict[str, str]:
    """Return the address of each upstream, with its variables replaced."""
    return {
        key: scope.expand(f"upstreams.{key}", str(text))
        for key, text in scope.program.table.upstreams.items()
    }


def upstream_arguments(
    program: FileProgram, addresses: Mapping[str, str], outside: Container[str]
) -> list[str]:
    """Return the values of ``--upstream`` for the addresses that lead through the proxy.

    A fixed port is written after its service, and a variable only by its name. For the module's
    example, the result is ``["orders:9000", "CARTS_URL"]``.

    Raises:
        Invalid: An address is invalid.
    """
    _refuse_outside_fixed_ports(program, addresses, outside)
    proxied = _select_proxied(program, addresses, outside)
    _validate_addresses(program, proxied)

    arguments = list[str]()
    for key, address in proxied.items():
        is_fixed_port = key.isdecimal()
        arguments.append(f"{address}:{key}" if is_fixed_port else key)
    return arguments


def _refuse_outside_fixed_ports(
    program: FileProgram, addresses: Mapping[str, str], outside: Container[str]
) -> None:
    for key in addresses:
        if key.isdecimal() and key in outside:
            message = "A fixed port leads only to a service. Pass the address in a variable."
            raise program.invalid(f"upstreams.{key}", message)


def _select_proxied(
    program: FileProgram, addresses: Mapping[str, str], outside: Container[str]
) -> dict[str, str]:
    """Return the addresses that lead through the proxy.

    A host and its port may be two consecutive keys, as in DB_HOST = "db.waypost" and
    DB_PORT = "5432". The second key names no service, and is treated like the first.
    """
    proxied = dict[str, str]()
    is_latest_host_proxied = True
    for key, address in addresses.items():
        has_host = bool(program.upstream_services[key])
        if has_host:
            # An outside address can be a list of hosts, some of which are still under .waypost.
            is_latest_host_proxied = key not in outside or bool(services_in(address))
        if is_latest_host_proxied:
            proxied[key] = address
    return proxied


def _validate_addresses(program: FileProgram, proxied: Mapping[str, str]) -> None:
    try:
        services_of_upstreams(proxied)  # It raises for an address that it cannot parse.
    except Invalid as error:
        message = error.message
        if "@" in proxied[error.field.removeprefix("upstreams.")]:
            message += " In a password, write / ? # and spaces as %2F %3F %23 and %20."
        raise program.invalid(error.field, message) from None
