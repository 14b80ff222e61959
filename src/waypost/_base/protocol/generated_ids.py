"""The default ids of instances, and the name that identifies an instance across restarts.

A default id is derived from the machine's name and the instance's address, so it survives a
restart. An example is ``orders-8080-5f0c31a9d2``. Nodes and consumers recognize a default id by its
ending, which consists of the port and ten hexadecimal digits.

Several processes can serve one address, during a reload or with SO_REUSEPORT. The newest one takes
over the id, and each older one continues under a secondary id with a suffix, such as
``orders-8080-5f0c31a9d2.17``. Every process thus has its own record, whose health and removal do
not affect the others.
"""

import hashlib
import re
from typing import Final

from waypost._base.net.host_port import join_host_port
from waypost.model import Instance

# The length of the service's name in an id. An id then fits on one line, even on a phone.
_NAME_CHARS_MAX: Final = 12

# A new id collides with one of 10,000 others on the same port about once in 100 million starts.
_HASH_BYTES: Final = 5

_WORD: Final = re.compile(r"[A-Za-z0-9]+")
# ``waypost sync`` appends "@" and the name of the source to the id of a copy.
_GENERATED: Final = re.compile(r"-(?P<port>\d+)-[0-9a-f]{10}(?P<secondary>\.\d+)?(?:@|$)")


def generated_id(service: str, port: int, seed: bytes) -> str:
    """Return a short id, such as ``orders-8080-5f0c31a9d2``, that ends with a hash of ``seed``."""
    words = _WORD.findall(service.rpartition("/")[2])
    name = "-".join(words)[:_NAME_CHARS_MAX].rstrip("-")
    digest = hashlib.sha256(seed).digest()[:_HASH_BYTES]
    return f"{name or 'instance'}-{port}-{digest.hex()}"


def is_generated(instance_id: str) -> bool:
    """Return True if an id has the form of a default id or of a secondary id."""
    return _GENERATED.search(instance_id) is not None


def secondary_id(instance_id: str, incarnation: int) -> str:
    """Return the id under which a process continues after another has taken its default id."""
    return f"{instance_id}.{incarnation}"


def primary_id(instance_id: str) -> str:
    """Return the default id that a secondary id extends. Return any other id unchanged."""
    match = _GENERATED.search(instance_id) if "." in instance_id else None
    if match and match["secondary"]:
        return instance_id.removesuffix(match["secondary"])
    return instance_id


def lasting_name(instance: Instance) -> str:
    """Return the id if the provider has chosen it, and otherwise the address."""
    match = _GENERATED.search(instance.id)
    if match and match["port"] == str(instance.port):
        return join_host_port(instance.host, instance.port)
    return instance.id
