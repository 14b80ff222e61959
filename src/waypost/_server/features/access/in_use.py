"""Refuse a change of access if a client could no longer do what it does now.

``access_loss`` computes the grants and tokens that the change takes away, called its *loss*. The
loss is then compared with four groups of clients (see ``loss_effects``):

- *Connected* clients. Each node checks its own.
- *Disconnected* providers, which have instances but no connection at the moment. They are found
  through their sessions in the catalog, and may be unable to log in again.
- *Moved* clients, which have recently *departed* from one node and are connected again. The new
  node may not have seen yet which services they use, but the old node remembers that.
- *Owners* of instances and locks in the catalog. They count even while their node is down.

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
from waypost._server.registry.auth.seen_clients import RECENT_S, SeenClient, first_lines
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
    """A description of each connected client and disconnected provider that is affected."""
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
        registry.cluster_version.require_harmless = self.require_harmless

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
        if not lines:
            # A moved client is usually in ``lines`` already, because its new node has seen the same
            # requests. To avoid duplicates, list the moved clients only if there are no others.
            lines = first_lines(_moved_clients(findings))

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
            lines = await self._disconnected(loss, name, live_sessions=set())
            return Findings(first_lines(lines), self._wait_s(node.peers.last_contact_ns(name)))

        others = sorted({*node.peers.serving, *node.catalog.sessions.nodes} - {node.name})
        of_peers = await asyncio.gather(*map(on_peer, others))
        return [*of_peers, await self._on_this_node(loss, author=PRINCIPAL.get())]

    async def _respond(self, body: bytes) -> bytes:
        """Return this node's findings for the loss that a peer has sent."""
        loss = msgspec.msgpack.decode(body, type=Loss)
        return encode(await self._on_this_node(loss, author=None))

    def _wait_s(self, since_ns: int) -> float:
        """Return the time that clients still need to reconnect after an event at ``since_ns``."""
        if not since_ns:  # There was no such event.
            return 0
        elapsed_s = (self._node.clock() - since_ns) / 1e9
        return max(0, RECONNECT_S - elapsed_s)

    async def _on_this_node(self, loss: Loss, author: Principal | None) -> Findings:
        """Find this node's clients that a loss affects, except for the author of the change."""

        def is_not_author(principal: Principal | None, _reason: str, _fingerprint: str) -> bool:
            return principal is None or principal is not author

        live_sessions = self._clients.sessions()
        lines = list(self._remote_dns_client()) if loss.closes_dns else []
        effects = LossEffects(self._registry, loss)
        clients = [*self._clients.select(is_not_author), *self._clients.of_dns()]
        async for client in cooperatively(clients):
            if effect := effects.on_client(client):
                lines.append(f"{self._clients.describe(client)} and {effect}")
        lines += await self._disconnected(loss, self._node.name, live_sessions)

        departed = await self._departed(effects)
        connected = self._clients.connected_ids(loss.grants)
        return Findings(first_lines(lines), self._wait_s(self._restarted_ns), departed, connected)

    def _remote_dns_client(self) -> Iterator[str]:
        """Yield a line if this node has recently answered a DNS query from another machine."""
        if self._clients.dns.latest_remote is None:
            return
        address, at_ns = self._clients.dns.latest_remote
        if self._node.clock() - at_ns < RECENT_S * 1e9:
            yield (
                f"{address} queries the DNS port of {self._node.name}, and would be refused "
                "unless you run 'waypost allow dns'"
            )

    async def _departed(self, effects: LossEffects) -> dict[str, str]:
        """Describe the affected clients that have recently left this node, by client id."""
        left = list[tuple[str, SeenClient]]()
        for clients_of_tenant in self._departures.by_tenant.values():
            left += clients_of_tenant.items()

        departed = dict[str, str]()
        async for client_id, client in cooperatively(left):
            if effect := effects.on_client(client):
                departed[client_id] = f"{client.identity} at {client.address} {effect}"
        return departed

    async def _disconnected(self, loss: Loss, node: str, live_sessions: set[str]) -> list[str]:
        """Describe the providers that have lost their connection to a node, and may be locked out.

        It is unknown which credentials such a provider uses. It is therefore listed if any token of
        its identity ends, or if a fingerprint does. ``live_sessions`` has the names of the sessions
        whose providers are still connected.
        """
        catalog = self._node.catalog
        if loss.fingerprint:
            identities = set(catalog.identities.by_name)  # Any client may use the fingerprint.
        else:
            identities = set(loss.tokens.values())  # The identities whose tokens end

        lines = list[str]()
        async for name in cooperatively(identities):
            if self._has_lost_session(name, node, live_sessions):
                lines.append(
                    f"{name} has lost its connection to {node}, and may be unable to return"
                )
        return lines

    def _has_lost_session(self, identity: str, node: str, live_sessions: set[str]) -> bool:
        """Return True if an identity has instances in a session that is waiting on a node."""
        catalog = self._node.catalog
        prefix = session_of(identity, "")  # All session names of the identity start with this.
        for kind, name in catalog.owners.resources_of(identity):
            if kind != SESSION or not name.startswith(prefix) or name in live_sessions:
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
