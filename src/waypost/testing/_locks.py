"""Keep and end the locks of a test registry.

A holder counts its deadline in real time, and would not notice that the manual clock has ended its
lease. The clock therefore ends no lock.

Invariant: A lock passes on only after its holder has lost it, unless that holder is hung.
"""

import asyncio

from waypost._base.os.client_thread import client_loop_of, open_clients
from waypost._base.protocol.access.key_names import full_key, short_key
from waypost._base.protocol.native.commands import CloseLockSession
from waypost._base.protocol.native.locks import RENEW_S
from waypost._client.core import ClientCore
from waypost._client.keys.lock_attempt import LockAttempt
from waypost._client.keys.names import validate_name
from waypost._client.settings.namespace import chosen_namespace
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost._server.catalog.tables.keys import Pair
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.errors import Invalid, LockLost


def renew_locks(node: Node) -> None:
    """Restart the lease of every holder and waiter."""
    for lock_session in node.catalog.lock_sessions.all():
        if (tracked := node.tracked_session(session_of(lock_session.id))) is not None:
            node.sessions.renew(tracked, node.clock())


async def revoke(registry: NodeRegistry, name: str, response_timeout_s: float) -> None:
    """Make the holder of a lock lose it, and then free the lock without a lock delay."""
    catalog = registry.node.catalog
    pair = _held_pair(registry.node, name)

    attempt = _local_holder(pair)
    if attempt is not None:
        client_loop_of(attempt).call(lambda: attempt.fail(LockLost("The test has revoked it.")))
        # The loss cancels a test that has called this from within the lock's block.
        await asyncio.shield(registry.write_as_node([CloseLockSession(pair.holder, "released")]))
        return

    # Another process learns of the loss from its next renewal. Until then, the lock delay applies.
    await registry.write_as_node([CloseLockSession(pair.holder)])
    await asyncio.sleep(RENEW_S + response_timeout_s)
    catalog.lock_sessions.hold_back(pair.key, catalog.now_ms, catalog.now_ms)


def _held_pair(node: Node, name: str) -> Pair:
    validate_name(name)
    namespace, _ = chosen_namespace()
    keys = node.catalog.keys
    pair = keys.find(full_key(name, namespace or ""))
    if pair is not None and pair.holder:
        return pair

    prefix = full_key("", namespace or "")
    held = [repr(short_key(pair.key)) for pair in keys.under(prefix) if pair.holder]
    raise Invalid(
        f"Nobody holds the lock {name!r}. Wait until its holder has entered the block. Held locks: "
        f"{', '.join(held) or 'none'}.",
        field="name",
    )


def _local_holder(pair: Pair) -> LockAttempt | None:
    """Return the attempt that holds a lock, if it belongs to this process."""
    for client in open_clients():
        if isinstance(client, ClientCore):
            for attempt in list(client.locks.running):
                if (attempt.name, attempt.token) == (short_key(pair.key), pair.lock_index):
                    return attempt
    return None
