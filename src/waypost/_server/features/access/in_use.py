"""Refuse a change of access if a client could no longer do what it does now.

The check has three steps:

1. ``access_loss`` computes the grants and tokens that the change takes away, called its *loss*.
2. Every node compares that loss with its own clients (see ``loss_effects``).
3. The instances and locks in the catalog are added, so they count even while their node is down.

The result has one line of text for each affected client. It names the clients of all tenants, so
only admins and viewers may receive it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from waypost._protocol.native.commands import Apply, Command
from waypost._protocol.native.declarations import EntryChange
from waypost._protocol.native.wire import encode
from waypost._server.catalog.session_ids import session_of
from waypost._server.catalog.tables.ownership import LOCK_SESSION, SESSION
from waypost._server.features.access.access_loss import Loss, loss_of
from waypost._server.features.access.loss_effects import LossEffects
from waypost._server.registry.auth import needs
from waypost._server.registry.auth.needs import Need
from waypost._server.registry.auth.principals import PRINCIPAL, Principal
from waypost._server.registry.auth.seen_clients import SeenClient, first_lines
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.peer_interfaces import PeerChannels
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Rejected, Unavailable

RECONNECT_S: Final = 10
"""How long the check waits after a node has restarted or failed.

A client notices a silent node and completes its longest backoff within this time.
"""


class Findings(msgspec.Struct, frozen=True):
    """The effect of a loss on the clients of one node."""

    lines: list[str]
    """A description of each affected client."""
    wait_s: float
    """The time until the clients from before the node's restart have reconnected."""
    departed: dict[str, str] = {}
    """A description of each affected client that has recently left this node, by client id.

    Such a client may have stopped. It counts only if some node lists its id in ``connected``.
    """
    connected: list[str] = []
    """The ids of this node's clients whose identities lose grants."""


class InUseCheck:
    """Finds the clients of all nodes that a change would cut off."""

    def __init__(self, registry: NodeRegistry, peers: PeerChannels) -> None:
        self._registry = registry
        self._node = registry.node
        self._clients = registry.connection_tracker.clients
        self._departures = registry.connection_tracker.departures
        self._restarted_ns = self._node.clock() if self._node.keys.were_stored else 0
        """The time at which this node restarted, or 0 if it has no secret from an earlier run."""
        self._channel = peers.channel("find clients in use", self._respond)

    async def require_harmless(self, command: Command, *, anyway: bool) -> None:
        """Raise ``Rejected`` if a command would cut off clients, unless ``anyway`` allows that."""
        if anyway:
            return
        if refusal := _refusal(await self.cut_off_by(command)):
            raise Rejected(refusal)

    async def refusal_of(self, command: Apply, changes: list[EntryChange]) -> str:
        """Return the message that lists the clients that a configuration would cut off, or ""."""
        # Only an admin or a reviewing viewer can have such changes, and may see all clients.
        if any(change.is_write and change.kind in ("identities", "trust") for change in changes):
            return _refusal(await self.cut_off_by(command))
        return ""

    async def cut_off_by(self, command: Command) -> list[str]:
        """Describe the clients that a command would cut off, other than the current one."""
        return await self.affected_by(loss_of(self._node.catalog, command))

    async def affected_by(self, loss: Loss, *, may_wait: bool = True) -> list[str]:
        """Describe the clients that a loss would cut off, other than the current one.

        If a node has just restarted or failed, ``may_wait`` lets its clients reconnect first.
        """
        if loss == Loss():  # Nothing is lost.
            return []

        findings = await self._on_all_nodes(loss)
        wait_s = max(finding.wait_s for finding in findings)
        if may_wait and wait_s:
            await asyncio.sleep(wait_s)
            findings = await self._on_all_nodes(loss)

        lines = [line for finding in findings for line in finding.lines]
        # Most clients that have moved are also listed by their new node, so they are a fallback.
        lines = lines or first_lines(_moved_clients(findings))

        owned = list[str]()
        async for name in cooperatively(loss.grants):
            owned += self._owned_by(name, loss)
        return lines + first_lines(owned)

    async def _on_all_nodes(self, loss: Loss) -> list[Findings]:
        """Collect the findings of all peers, and then those of this node."""
        node = self._node
        body = encode(loss)

        async def on_peer(name: str) -> Findings:
            with suppress(Unavailable):
                return msgspec.msgpack.decode(await self._channel.call(name, body), type=Findings)
            # The peer is unreachable, so only the sessions in the catalog show its clients.
            lines = await self._disconnected(loss, name, connected=set())
            return Findings(first_lines(lines), self._wait_s(node.peers.last_contact_ns(name)))

        others = sorted({*node.peers.serving, *node.catalog.sessions.nodes} - {node.name})
        of_peers = await asyncio.gather(*map(on_peer, others))
        return [*of_peers, await self._on_this_node(loss, author=PRINCIPAL.get())]

    async def _respond(self, body: bytes) -> bytes:
        """Return this node's findings for the loss that a peer has sent."""
        loss = msgspec.msgpack.decode(body, type=Loss)
        return encode(await self._on_this_node(loss, author=None))

    def _wait_s(self, since_ns: int) -> float:
        """Return the time that clients still need to reconnect after an event. 0 means no event."""
        if not since_ns:
            return 0
        elapsed_s = (self._node.clock() - since_ns) / 1e9
        return max(0, RECONNECT_S - elapsed_s)

    async def _on_this_node(self, loss: Loss, author: Principal | None) -> Findings:
        """Find this node's clients that a loss affects, except for the author of the change."""
        sessions = set[str]()

        def is_other(principal: Principal | None, *_: str) -> bool:
            """Select all clients but the author, and collect the connected sessions on the way."""
            sessions.add(principal.session if principal else "")
            return principal is None or principal is not author

        lines = list[str]()
        effects = LossEffects(self._registry, loss)
        clients = [*self._clients.select(is_other), *self._clients.of_dns()]
        async for client in cooperatively(clients):
            if effect := effects.on_client(client):
                lines.append(f"{self._clients.describe(client)} and {effect}")
        lines += await self._disconnected(loss, self._node.name, sessions)

        departed = await self._departed(effects)
        connected = self._clients.connected_ids(loss.grants)
        return Findings(first_lines(lines), self._wait_s(self._restarted_ns), departed, connected)

    async def _departed(self, effects: LossEffects) -> dict[str, str]:
        """Describe the affected clients that have recently left this node, by client id."""
        left = list[tuple[str, SeenClient]]()
        for clients_of_tenant in self._departures.by_tenant.values():
            left += clients_of_tenant.items()

        departed = dict[str, str]()
        async for key, client in cooperatively(left):
            if effect := effects.on_client(client):
                departed[key] = f"{client.identity} at {client.address} {effect}"
        return departed

    async def _disconnected(self, loss: Loss, node: str, connected: set[str]) -> list[str]:
        """Describe the providers that have lost their connection to a node, and may be locked out.

        It is unknown which credentials such a provider uses. It is therefore listed if any token of
        its identity ends, or if a fingerprint does. ``connected`` has the sessions to leave out.
        """
        catalog = self._node.catalog
        lines = list[str]()
        names = set(catalog.identities.by_name if loss.fingerprint else loss.tokens.values())
        async for name in cooperatively(names):
            if self._has_lost_session(name, node, connected):
                lines.append(
                    f"{name} has lost its connection to {node}, and may be unable to return"
                )
        return lines

    def _has_lost_session(self, identity: str, node: str, connected: set[str]) -> bool:
        """Return True if an identity has instances in a session that is waiting on a node."""
        catalog = self._node.catalog
        prefix = session_of(identity, "")  # All session names of the identity start with this.
        for kind, name in catalog.owners.resources_of(identity):
            if kind != SESSION or not name.startswith(prefix) or name in connected:
                continue
            session = catalog.sessions.find(name)
            if session and session.node == node and session.held:
                return True
        return False

    def _owned_by(self, name: str, loss: Loss) -> Iterator[str]:
        """Yield a line if a loss affects an identity's instances or locks in the catalog."""
        catalog = self._node.catalog
        required = set[Need]()  # The permissions that the identity needs for its resources
        for kind, resource in catalog.owners.resources_of(name):
            if kind == LOCK_SESSION:
                required.add((needs.LOCK, resource))
            elif kind in catalog.services.by_name:  # The kind of an instance is its service.
                required.add((needs.REGISTER, kind))
        if not required:
            return

        if effect := LossEffects(self._registry, loss).on_identity(name, sorted(required)):
            yield f"{name} has instances or locks and {effect}"


def _moved_clients(findings: list[Findings]) -> list[str]:
    """Describe the affected clients that have left one node and are connected to one again."""
    connected = {client for finding in findings for client in finding.connected}
    moved = list[str]()
    for finding in findings:
        moved += [finding.departed[client] for client in finding.departed.keys() & connected]
    return moved


def _refusal(lines: list[str]) -> str:
    fix = "Update or stop them first, or pass --anyway."
    return f"This change would cut off clients: {'; '.join(lines)}. {fix}" if lines else ""
