"""Apply a default namespace to virtual IP (VIP) addresses.

In Eureka, a VIP address is a name by which clients look up instances. It is usually the
application's name, and an instance can have several, separated by commas. Like a service name, an
address is stored with its namespace. The grants then apply to it, and a client in another namespace
cannot mistake it for its own.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from waypost._compat.eureka.instances import PREFIX
from waypost._server.registry.namespaces import full_name, is_listed, short_name
from waypost.model import Instance, Record, dotted_name, written_name

_KEYS: Final = (PREFIX + "vipAddress", PREFIX + "secureVipAddress")


def addresses_of(record: Record) -> list[str]:
    addresses: list[str] = []
    for key in _KEYS:
        if text := record.instance.meta.get(key):
            addresses += text.split(",")
    return addresses


def full_address(address: str, namespace: str) -> str:
    """Return the form in which a client's address is stored."""
    full = full_name(address, namespace)
    return address if full == address else dotted_name(full)


def short_address(address: str, namespace: str) -> str:
    """Return a client's form of a stored address. This is the inverse of ``full_address``."""
    name = written_name(address)
    return short_name(name, namespace) if is_listed(name, namespace) else address


def with_addresses(
    instance: Instance, convert: Callable[[str, str], str], namespace: str
) -> Instance:
    """Return an instance whose addresses have been converted, if there is a namespace."""
    if not namespace:
        return instance

    converted: dict[str, str] = {}
    for key in _KEYS:
        if key in instance.meta:
            addresses = instance.meta[key].split(",")
            converted[key] = ",".join(convert(address, namespace) for address in addresses)
    return replace(instance, meta=instance.meta | converted)
