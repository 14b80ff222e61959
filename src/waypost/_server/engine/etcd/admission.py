"""The checks that a diskless node must pass before it takes its name in etcd.

Members with a disk are checked by the peer through which they join. A diskless node needs no peer
to join, so it checks itself.
"""

from waypost._consensus.core.epoch import Epoch
from waypost._net.host_port import split_host_port
from waypost._net.ip import is_loopback
from waypost._server.engine.etcd.layout import NO_MEMBER, Init, LiveNode
from waypost._server.registry.node import Node
from waypost.errors import Invalid


def require_compatible(
    node: Node, address: str, epoch: Epoch, init: Init, running: dict[str, LiveNode]
) -> None:
    """Raise ``Invalid`` if a node's secret or address would separate it from the other nodes.

    ``node`` must have applied the log. ``running`` includes an earlier process with the same name.
    """
    require_secret(node)
    if node.fingerprint:
        _require_same_secret(node, epoch, init, running)
    for name, other in running.items():
        if address and other.address and _is_local(address) != _is_local(other.address):
            raise Invalid(
                f"This node has the address {address}, but node {name} runs at {other.address}, "
                "and other machines cannot reach a loopback address. Use --host or --advertise to "
                "give every node an address that the others can reach.",
                field="host",
            )


def require_secret(node: Node) -> None:
    """Raise ``Invalid`` if a diskless node lacks the secret of a secured registry.

    Such a node would accept unauthenticated peers, and peers are trusted with all data.
    """
    if node.catalog.mode != "open" and not node.fingerprint:
        raise Invalid(
            "The registry in etcd is secured, but this node does not have the cluster secret. "
            "Start the node with --secret-file.",
            field="secret",
        )


def _require_same_secret(
    node: Node, epoch: Epoch, init: Init, running: dict[str, LiveNode]
) -> None:
    """Raise ``Invalid`` if the node's secret differs from the registry's current one.

    Members with a disk change their secret through the log, so the log has its fingerprint.
    Diskless nodes change theirs by restarting, so if there are only diskless nodes, the secret is
    compared with that of the running nodes.
    """
    recorded = node.catalog.trust.fingerprint or init.fingerprint
    has_members_with_disk = NO_MEMBER not in epoch.members.values()
    if recorded and has_members_with_disk:
        if node.fingerprint != recorded:
            raise Invalid(
                "This node has a different cluster secret than the members with a data directory. "
                "Pass their current secret with --secret-file.",
                field="secret",
            )
        return

    for name, other in running.items():
        if other.fingerprint not in ("", node.fingerprint):
            raise Invalid(
                f"This node has a different cluster secret than the running node {name} at "
                f"{other.address}. Pass the same --secret-file. To change the secret, stop all "
                "nodes before you start the first one with the new secret.",
                field="secret",
            )


def _is_local(address: str) -> bool:
    return is_loopback(split_host_port(address)[0])
