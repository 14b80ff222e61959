"""The default ids of instances, and the name that identifies an instance across restarts.

A default id is random, so that a new process never takes over the registration of an old one that
is still draining. It ends with the port and ten hexadecimal digits, by which consumers know it.
"""

import re
from typing import Final

from waypost._protocol.host_port import join_host_port
from waypost.model import Instance

_NAME_CHARS_MAX: Final = 12
"""The length of the service's name in an id. An id then fits on one line, even on a phone."""
RANDOM_BYTES: Final = 5
"""A new id collides with one of 10,000 others on the same port about once in 100 million starts."""
_WORD: Final = re.compile(r"[A-Za-z0-9]+")
# ``waypost sync`` appends "@" and the name of the source to the id of a copy.
_GENERATED: Final = re.compile(r"-(\d+)-[0-9a-f]{10}(?:@|$)")


def generated_id(service: str, port: int, random: bytes) -> str:
    """Return a short, unique id, such as ``orders-8080-5f0c31a9d2``, from ``RANDOM_BYTES``."""
    name = "-".join(_WORD.findall(service.rpartition("/")[2]))[:_NAME_CHARS_MAX].rstrip("-")
    return f"{name or 'instance'}-{port}-{random.hex()}"


def lasting_name(instance: Instance) -> str:
    """Return the id if the provider has chosen it, and otherwise the address."""
    match = _GENERATED.search(instance.id)
    if match and match[1] == str(instance.port):
        return join_host_port(instance.host, instance.port)
    return instance.id
