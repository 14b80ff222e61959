"""Distribute the health checks evenly across the live members of the cluster.

The members do not coordinate. Each computes the same assignment by rendezvous hashing (Thaler and
Ravishankar, "Using name-based mappings to increase hit rates", 1998), in which every member gets a
score for each check and the highest score wins. If a member fails, only its checks move, and they
spread evenly over the others. They move back when the member returns.

Nodes may briefly disagree about which members are alive, so a check may be probed twice or skipped.
This is harmless, because proposing the same result twice has no further effect.

Most check definitions use ``localhost``, because a Consul agent probes the services on its own
machine. Such a target needs special handling:

- If the machine has a registry node, that node runs the check (``required_node``).
- While that node is down, another node probes the instance's address instead
  (``at_instance_host``), which detects the loss of the whole machine. A refused connection is
  ignored, because the machine is then still up.
- If the machine has no registry node, the probe connects to the machine's address
  (``host_behind_loopback``). The probing node's own loopback would report on the wrong machine.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final
from urllib.parse import urlsplit

from msgspec import structs

from waypost._base.net.host_port import join_host_port
from waypost._base.net.ip import is_loopback, read_address
from waypost._base.protocol.health_checks import (
    DIALLED_KINDS,
    Check,
    CheckKey,
    NodeName,
    agent_of,
    agent_session,
)
from waypost._client.probes.probe import endpoint_of
from waypost._server.catalog.state import Catalog
from waypost._server.registry.node import Node
from waypost._server.transport.allowed_addresses import ANYWHERE

_MASK: Final = 2**64 - 1

# How long a member may be unreachable before its health checks move to other members. That spans
# many heartbeats, so a brief network delay does not cause a reassignment.
CONTACT_TIMEOUT_NS: Final = 2_000_000_000


def seed_of(*names: str) -> int:
    """Hash the names to a 64-bit number that is the same on every node."""
    text = "\0".join(names).encode()
    return int.from_bytes(blake2b(text, digest_size=8).digest(), "big")


@lru_cache(maxsize=1_024)
def _factor(member: str) -> int:
    """Return a member's multiplier, which multiplicative hashing requires to be odd."""
    return seed_of("member", member) | 1


def member_for(seed: int, members: Sequence[str]) -> str:
    """Return the member that runs the check with this seed, or "" if there are no members."""

    def score(member: str) -> tuple[int, str]:
        # This is multiplicative hashing (Dietzfelbinger et al., 1997). The high bits of the 64-bit
        # product depend on all bits of the seed, so checks are spread evenly. The name breaks ties.
        return (seed * _factor(member)) & _MASK, member

    return max(members, key=score, default="")


def required_node(catalog: Catalog, key: CheckKey, check: Check) -> NodeName:
    """Return the only node that can reach the check's target, or "" if any node can."""
    if check.runs_on or not _is_on_loopback(check):
        return check.runs_on
    service, instance_id, node, _ = key
    record = catalog.find(service, instance_id)
    return node if record is None else record.instance.node


def is_served_by_its_agent(catalog: Catalog, key: CheckKey, check: Check) -> bool:
    """Return True if a check is still on the machine of the agent that registered it."""
    service, instance_id, node, _ = key
    agent_node, _ = agent_of(check)
    # The check belongs either to the agent's node itself, or to an instance on that node.
    is_on_agent_node = node == agent_node or (
        (service, instance_id) in catalog.nodes.with_id(agent_node, instance_id)
    )
    return is_on_agent_node and agent_session(catalog.checks.of_node(agent_node)) is not None


def at_instance_host(catalog: Catalog, key: CheckKey, check: Check) -> Check:
    """Return a copy of a check with its loopback address replaced by the instance's host."""
    service, instance_id, _, _ = key
    record = catalog.find(service, instance_id)
    return check if record is None else at_host(check, record.instance.host)


def host_behind_loopback(catalog: Catalog, key: CheckKey, check: Check) -> str:
    """Return the host that the loopback address in a check stands for, or "" if none is known."""
    if not _is_on_loopback(check):
        return ""
    # Prefer the address from which the check was registered, and then that of the check's node.
    if check.registered_from not in ("", ANYWHERE):
        return check.registered_from

    node = required_node(catalog, key, check)
    entry = catalog.nodes.entries.get(node)
    if entry is not None:
        return entry.address
    is_named_by_address = bool(read_address(node))
    return node if is_named_by_address else ""


def at_host(check: Check, host: str) -> Check:
    """Return a copy of a check that connects to the same port on another host."""
    port = endpoint_of(check).port
    address = join_host_port(host, port)
    if check.kind == "http":
        url = urlsplit(check.target)
        user, at, _ = url.netloc.rpartition("@")
        return structs.replace(check, target=url._replace(netloc=f"{user}{at}{address}").geturl())

    # Keep the service name in a target such as "localhost:9000/orders".
    _, slash, service = check.target.partition("/")
    return structs.replace(check, target=f"{address}{slash}{service}")


def is_remote(check: Check) -> bool:
    """Return True if the check's probes connect to the same target from every node."""
    return check.kind in DIALLED_KINDS and not _is_on_loopback(check)


def _is_on_loopback(check: Check) -> bool:
    return check.kind in DIALLED_KINDS and is_loopback(endpoint_of(check).host)


class Members:
    """This node's view of the cluster's members, as of the latest ``refresh``."""

    def __init__(self, node: Node) -> None:
        self._node = node

        # All members, including the unreachable ones.
        self.all: tuple[NodeName, ...] = (node.name,)

        # The members that are known to be running. They share the checks.
        self.living: tuple[NodeName, ...] = (node.name,)

    def refresh(self) -> bool:
        """Update both lists, and return True if ``living`` has changed."""
        self.all = self._node.engine.status.members
        living = self._find_living()
        has_changed = living != self.living
        self.living = living
        return has_changed

    def is_any_missing(self) -> bool:
        return self.living != self.all

    def _find_living(self) -> tuple[NodeName, ...]:
        node = self._node
        status = node.engine.status
        now_ns = node.clock()

        # A member that can still write to an external log (``status.running``) keeps its checks
        # even without a link to this node. Otherwise both would run them, and each would expire
        # the TTLs that the other one renews.
        return tuple(
            name
            for name in status.members
            if name == node.name
            or name in status.running
            or now_ns - node.peers.last_contact_ns(name) < CONTACT_TIMEOUT_NS
        )

    def preferred_for(
        self, key: CheckKey, check: Check, candidates: Sequence[NodeName]
    ) -> NodeName:
        """Return the node on which a check belongs, or "" if any node may run it.

        A script check always belongs on the node in ``Check.runs_on``. A check of a loopback
        address belongs on the node on the target's machine, if that is one of ``candidates``.
        """
        machine = required_node(self._node.catalog, key, check)
        return machine if check.runs_on or machine in candidates else ""
