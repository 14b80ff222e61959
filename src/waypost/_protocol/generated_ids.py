"""The default ids of instances, and the name that identifies an instance across restarts.

A default id is random, so that a new process never takes over the registration of an old one that
is still draining. It ends with the port and eight hexadecimal digits, by which consumers know it.
"""

import re
from typing import Final

from waypost._protocol.host_port import join_host_port
from waypost.model import Instance
from waypost.model._limits import ID_CHARS_MAX

_NOT_OF_AN_ID: Final = re.compile(r"[^A-Za-z0-9._:@-]+")
# ``waypost sync`` appends "@" and the name of the source to the id of a copy.
_GENERATED: Final = re.compile(r"-(\d+)-[0-9a-f]{8}(?:@|$)")


def generated_id(service: str, host: str, port: int, random: bytes) -> str:
    """Return a unique, readable id. ``random`` must be four random bytes."""
    suffix = f"-{port}-{random.hex()}"
    # An id must start with a letter or a digit.
    name = _NOT_OF_AN_ID.sub("-", f"{service}-{host}").lstrip("._:@-") or "0"
    return name[: ID_CHARS_MAX - len(suffix)] + suffix


def lasting_name(instance: Instance) -> str:
    """Return the id if the provider has chosen it, and otherwise the address."""
    match = _GENERATED.search(instance.id)
    if match and match[1] == str(instance.port):
        return join_host_port(instance.host, instance.port)
    return instance.id
