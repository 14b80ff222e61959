"""``static:orders=127.0.0.1:8001,127.0.0.1:8002,billing=127.0.0.1:8003``: no registry at all.

Such a client never connects.  It has these instances as what it last knew.
"""

import re
from typing import Final

from waypost._protocol.addresses import parse_addresses
from waypost.errors import Invalid
from waypost.model import Instance, validate_instance

STATIC: Final = "static:"
_ITEM: Final = re.compile(r"(?:([^=]+)=)?([^=/]+:\d+)")


def is_static(text: str) -> bool:
    """Whether it lists instances.  ``static:8300`` is a registry on a host of that name."""
    return text == STATIC or (text.startswith(STATIC) and "=" in text)


def parse_static(text: str) -> tuple[Instance, ...]:
    """Read the instances.  An address without a name belongs to the name before it."""
    instances: list[Instance] = []
    service = ""
    for item in re.findall(r"[^,;\s]+", text.removeprefix(STATIC)):
        found = _ITEM.fullmatch(item)
        if found is None or not (service := found[1] or service):
            raise Invalid(
                f"address: {item[:80]!r} is not NAME=HOST:PORT: write it as "
                "'static:orders=127.0.0.1:8001,billing=127.0.0.1:8002'",
                field="address",
            )
        (address,) = parse_addresses(found[2])
        instance = Instance(service, f"static-{len(instances) + 1}", address.host, address.port)
        instances.append(validate_instance(instance))
    return tuple(instances)
