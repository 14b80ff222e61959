"""Convert the deadlines of tokens, which are in cluster time, to the time that is left."""

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import Identity
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._server.registry.node import Node


def left_ms(node: Node, until_ms: int) -> int:
    """Return the milliseconds until a deadline in cluster time, or 0 if ``until_ms`` is 0.

    If there is a deadline, the result is at least 1, even if the deadline has passed.
    """
    if not until_ms:
        return 0
    return max(1, until_ms - node.writes.cluster_ms(node.clock()))


def has_passed(node: Node, until_ms: int) -> bool:
    """Return True if a deadline in cluster time has passed."""
    return until_ms <= node.writes.cluster_ms(node.clock())


def ends_in_ms(node: Node, identity: Identity) -> int:
    """Return the milliseconds until an identity has no valid token, or -1 if that never happens."""
    ends_ms = [credential.until_ms for credential in identity.credentials]
    if identity.name in WITHOUT_TOKEN or 0 in ends_ms:
        return -1
    return left_ms(node, max(ends_ms, default=0))


def tokens_left_ms(node: Node) -> dict[str, int]:
    """Return the milliseconds until the last token of each identity expires.

    Identities that have a token without an expiration time are omitted, and so are workloads,
    which renew their tokens themselves.
    """
    table = node.catalog.identities
    if not table.next_end_ms:
        return {}

    left_by_name: dict[str, int] = {}
    for name, identity in table.by_name.items():
        if rule_name_of(name):
            continue
        left = ends_in_ms(node, identity)
        if left > 0:
            left_by_name[name] = left
    return left_by_name
