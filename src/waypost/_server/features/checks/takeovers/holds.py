"""Define the check that keeps an instance out, and find the taker that it stands for.

Everybody who may resolve a service can read its checks, so a hold names its taker only by hashes.
"""

from hashlib import sha256
from typing import Final

from waypost._protocol.health_checks import Check, CheckState
from waypost._protocol.native.commands import PutCheck
from waypost._server.catalog.state import Catalog
from waypost._server.runtime.chunking import Steps
from waypost.model import InstanceKey

HOLD_PREFIX: Final = "_address_taken:"
"""The start of the id of every hold."""
_OUTPUT: Final = (
    "This instance refused connections, and then another service registered its address. "
    "Deregister the instance, or register it again if it is running."
)


def is_hold(state: CheckState) -> bool:
    """Return True if a check is a hold."""
    return state.check.id.startswith(HOLD_PREFIX)


def hold_id(key: InstanceKey, taker: InstanceKey) -> str:
    """Return the id of a hold. It includes ``key``, because Consul needs unique ids on a node."""
    return f"{_start_of_id(taker[0])}{_digest(*key, *taker)}"


def put_hold(key: InstanceKey, taker: InstanceKey) -> PutCheck:
    """Return the command that keeps the instance ``key`` out."""
    check = Check(hold_id(key, taker), "Address taken", "manual")
    return PutCheck(*key, "", check, "critical", _OUTPUT)


def find_taker(catalog: Catalog, key: InstanceKey, check_id: str) -> Steps[InstanceKey | None]:
    """Return the taker of an instance's hold, or None if it is no longer registered."""
    for name, service in list(catalog.services.by_name.items()):
        yield
        if check_id.startswith(_start_of_id(name)):
            for instance_id in list(service):
                if hold_id(key, (name, instance_id)) == check_id:
                    return name, instance_id
                yield
    return None


def _start_of_id(service: str) -> str:
    return f"{HOLD_PREFIX}{_digest(service)[:4]}"


def _digest(*names: str) -> str:
    return sha256("\0".join(names).encode()).hexdigest()[:12]
