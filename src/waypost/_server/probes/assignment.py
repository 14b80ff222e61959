"""Decides which node runs a health check: all live members share the checks evenly.

The members do not talk to each other about it.  Each of them computes the same assignment by
rendezvous hashing (Thaler and Ravishankar, "Using name-based mappings to increase hit rates",
1998): every member gets a score for each check, and the highest score wins.  If a member fails,
only its checks move, evenly to the others.  When it returns, only those checks come back.

For a moment, nodes may disagree about which members are alive.  Then a check is probed twice or not
at all.  That does no harm, because a result that is proposed twice changes nothing the second time.

Some targets can only be reached from one machine.  Most definitions of checks say ``localhost``,
because Consul's agents probe what runs on their own machine.  The registry's node on that machine
therefore runs such a check.  While that node is down, another node runs it at the address of the
instance.  This detects the loss of the whole machine.  If the machine only refuses the connection,
it is alive, and its node will return.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final
from urllib.parse import urlsplit

from msgspec import structs

from waypost._protocol.health_checks import DIALLED_KINDS, Check, CheckKey, NodeName
from waypost._protocol.host_port import join_host_port
from waypost._protocol.ip import is_loopback
from waypost._server.catalog.state import Catalog
from waypost._server.probes.probe import where

_MASK: Final = 2**64 - 1


def seed_of(*names: str) -> int:
    """A number that is derived from a check's key, the same at every node."""
    text = "\0".join(names).encode()
    return int.from_bytes(blake2b(text, digest_size=8).digest(), "big")


@lru_cache(maxsize=1_024)
def _factor(member: str) -> int:
    return seed_of("member", member) | 1


def owner_of(seed: int, members: Sequence[str]) -> str:
    """The member that runs a check; empty if there are no members."""
    # The high bits of the product depend on all bits of the seed (Dietzfelbinger et al., 1997).
    return max(members, key=lambda member: (seed * _factor(member) & _MASK, member), default="")


def required_node(catalog: Catalog, key: CheckKey, check: Check) -> NodeName:
    """The node that must run a check because only it reaches the target; empty if any node can."""
    if check.runs_on or not _is_on_loopback(check):
        return check.runs_on
    service, instance_id, node, _ = key
    record = (catalog.service(service) or {}).get(instance_id)
    return node if record is None else record.instance.node


def from_outside(catalog: Catalog, key: CheckKey, check: Check) -> Check:
    """The same check at the address of the instance, for another machine."""
    service, instance_id, _, _ = key
    record = (catalog.service(service) or {}).get(instance_id)
    if record is None:
        return check
    _, port, _ = where(check)
    address = join_host_port(record.instance.host, port)
    if check.kind == "http":
        url = urlsplit(check.target)
        user, at, _ = url.netloc.rpartition("@")
        return structs.replace(check, target=url._replace(netloc=f"{user}{at}{address}").geturl())
    _, slash, service = check.target.partition("/")
    return structs.replace(check, target=f"{address}{slash}{service}")


def _is_on_loopback(check: Check) -> bool:
    if check.kind not in DIALLED_KINDS:
        return False
    host, _, _ = where(check)
    return is_loopback(host)
