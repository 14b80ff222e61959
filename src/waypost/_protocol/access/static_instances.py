"""Parse a ``static:`` address, which lists instances instead of naming a registry.

An example is ``static:orders=127.0.0.1:8001,127.0.0.1:8002,billing=127.0.0.1:8003``. A client with
such an address never connects to a registry. It serves the listed instances from its cache.
``$WAYPOST_OVERRIDE`` has the same syntax, and leaves the other services to the registry.
"""

import re
from collections.abc import Callable
from typing import Final

from waypost._protocol.access.addresses import parse_addresses
from waypost.errors import Invalid
from waypost.model import Instance, validate_instance

STATIC: Final = "static:"
_ITEM: Final = re.compile(r"(?:(?P<service>[^=]+)=)?(?P<address>[^=/]+:\d+)")


def is_static(text: str) -> bool:
    """Return True if the address is a static list of instances.

    ``static:8300`` is not such a list. It refers to a registry on a host named "static".
    """
    return text == STATIC or (text.startswith(STATIC) and "=" in text)


def parse_static(text: str, qualify: Callable[[str], str]) -> tuple[Instance, ...]:
    """Parse a static list, with or without its prefix. ``qualify`` returns a service's full name.

    An address without a service name belongs to the preceding service.
    """
    if "@" in text or "#" in text:
        raise Invalid(
            "The address mixes a 'static:' list with a connection string. Use only one of them.",
            field="address",
        )

    instances: list[Instance] = []
    service = ""
    for item in re.findall(r"[^,;\s]+", text.removeprefix(STATIC)):
        match = _ITEM.fullmatch(item)
        if match and match["service"]:
            service = match["service"]
        if match is None or not service:
            raise Invalid(
                f"The static address {item[:80]!r} does not have the form NAME=HOST:PORT. Use a "
                "list such as 'static:orders=127.0.0.1:8001,billing=127.0.0.1:8002'.",
                field="address",
            )

        (address,) = parse_addresses(match["address"])
        name = qualify(service)
        instance = Instance(name, f"static-{len(instances) + 1}", address.host, address.port)
        instances.append(validate_instance(instance))
    return tuple(instances)
