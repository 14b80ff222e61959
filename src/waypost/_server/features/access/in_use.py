"""Refuse a change of access if a client could no longer do what it does now.

The check has no rule per command. It applies the commands to a copy of the access tables, and
compares the copy with the original. If anything is lost, every node compares that loss with its
clients. The catalog adds the registrations and locks, so they count even while their node is down.

The result names the clients of all tenants. Only admins and viewers may receive it.

A *need* is an action with the name that it applies to, such as resolving one service. A node
records the needs of its clients (see ``auth.needs``). An *effect* is the end of a sentence that
tells the admin what would happen to a client, or "" if nothing would.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Final

import msgspec
from msgspec.structs import astuple

from waypost._protocol.access.credentials import ANYONE, DNS, WITHOUT_TOKEN
from waypost._protocol.access.identities import (
    IMPLIED,
    OPERATOR,
    Grants,
    Identity,
    covers_service,
    may_register,
)
from waypost._protocol.access.key_names import quoted_key
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import (
    Apply,
    CloseLockSession,
    Command,
    DropKey,
    ReadKey,
    Refused,
)
from waypost._protocol.native.declarations import EntryChange
from waypost._protocol.native.wire import encode
from waypost._server.catalog.apply import COMMANDS
from waypost._server.catalog.history import Author
from waypost._server.catalog.permissions import may, may_request, session_of
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import LOCK_SESSION, SESSION
from waypost._server.registry.auth import needs
from waypost._server.registry.auth.needs import Need
from waypost._server.registry.auth.principals import PRINCIPAL, Principal
from waypost._server.registry.auth.seen_clients import NO_TLS, SeenClient, first_lines
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.peer_interfaces import PeerChannels
from waypost._server.registry.views.filtered_catalog import FilteredCatalog
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Rejected, Unavailable

RECONNECT_S: Final = 10
"""How long the check waits after a node has restarted or failed.

A client notices a silent node and completes its longest backoff within this time.
"""


class Loss(msgspec.Struct, frozen=True):
    """The access that a change takes away."""

    grants: dict[str, tuple[Grants, Grants | None]] = {}
    """The grants of each identity that loses any, before and after. None stands for a removal."""
    tokens: dict[bytes, str] = {}
    """The identity of each token that ends."""
    fingerprint: str = ""
    """The previous fingerprint if the change ends its validity, or else ""."""
    ends_secret: bool = False
    """Whether the change replaces the cluster secret."""
    new_mode: str = ""
    """The security mode after the change, or "" if it stays the same."""


class Findings(msgspec.Struct, frozen=True):
    """The effect of a loss on the clients of one node."""

    lines: list[str]
    """A description of each affected client."""
    wait_s: float
    """The time until the clients from before the node's restart have reconnected."""
    departed: dict[str, str] = {}
    """A line for each client that has left, by id.

    The line counts only if some node lists that id in ``connected``, so the client has moved there.
    """
    connected: list[str] = []
    """The ids of this node's clients whose identities lose grants."""


class InUseCheck:
    """Finds the clients of all nodes that a change would cut off."""

    def __init__(self, registry: NodeRegistry, peers: PeerChannels) -> None:
        self._registry = registry
        self._node = registry.node
        self._clients = registry.connection_tracker.clients
        self._restarted_ns = self._node.clock() if self._node.keys.were_stored else 0
        """The time at which this node restarted, or 0 if it has no secret from an earlier run."""
        self._channel = peers.channel("find clients in use", self._respond)

    async def require_harmless(self, command: Command) -> None:
        """Raise ``Rejected`` with a list of the clients if a command would cut off any."""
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
        """Describe the clients that a loss would cut off, other than the current one."""
        if loss == Loss():
            return []

        findings = await self._on_all_nodes(loss)
        if may_wait and (wait_s := max(finding.wait_s for finding in findings)):
            await asyncio.sleep(wait_s)
            findings = await self._on_all_nodes(loss)

        lines = [line for finding in findings for line in finding.lines]
        connected = {client for finding in findings for client in finding.connected}
        moved = list[str]()
        for finding in findings:
            moved += [finding.departed[client] for client in finding.departed.keys() & connected]

        owned = list[str]()
        async for name in cooperatively(loss.grants):
            owned += self._owned_by(name, loss)
        # Most clients that have moved are also listed by their new node.
        return (lines or first_lines(moved)) + first_lines(owned)

    async def _on_all_nodes(self, loss: Loss) -> list[Findings]:
        node = self._node
        body = encode(loss)

        async def on_peer(name: str) -> Findings:
            with suppress(Unavailable):
                return msgspec.msgpack.decode(await self._channel.call(name, body), type=Findings)
            # The peer is unreachable, so only the sessions in the catalog show its clients.
            lines = await self._disconnected(loss, name, connected=set())
            return Findings(first_lines(lines), self._wait_s(node.peers.last_contact_ns(name)))

        others = sorted({*node.peers.serving, *node.catalog.sessions.nodes} - {node.name})
        return [
            *await asyncio.gather(*map(on_peer, others)),
            await self._here(loss, PRINCIPAL.get()),
        ]

    async def _respond(self, body: bytes) -> bytes:
        return encode(await self._here(msgspec.msgpack.decode(body, type=Loss), None))

    def _wait_s(self, since_ns: int) -> float:
        """Return the time that clients still need to reconnect after an event. 0 means no event."""
        if not since_ns:
            return 0
        elapsed_s = (self._node.clock() - since_ns) / 1e9
        return max(0, RECONNECT_S - elapsed_s)

    async def _here(self, loss: Loss, author: Principal | None) -> Findings:
        """Find this node's clients that a loss affects, except for the author of the change."""
        sessions = set[str]()

        def is_other(principal: Principal | None, *_: str) -> bool:
            """Select all clients but the author, and collect the connected sessions on the way."""
            sessions.add(principal.session if principal else "")
            return principal is None or principal is not author

        lines = list[str]()
        is_lost = cache(partial(self._is_lost, loss))
        clients = [*self._clients.select(is_other), *self._clients.of_dns()]
        async for client in cooperatively(clients):
            if effect := self._effect_on(client, loss, is_lost):
                lines.append(f"{self._clients.describe(client)} and {effect}")
        lines += await self._disconnected(loss, self._node.name, sessions)

        left = list[tuple[str, SeenClient]]()
        for clients_of_tenant in self._clients.departed.values():
            left += clients_of_tenant.items()
        departed = dict[str, str]()
        async for key, client in cooperatively(left):
            if effect := self._effect_on(client, loss, is_lost):
                departed[key] = f"{client.identity} at {client.address} {effect}"

        connected = self._clients.connected_ids(loss.grants)
        return Findings(first_lines(lines), self._wait_s(self._restarted_ns), departed, connected)

    def _effect_on(
        self, client: SeenClient, loss: Loss, is_lost: Callable[[str, Need], bool]
    ) -> str:
        is_unsecured = loss.new_mode == "enforced" and self._clients.is_unsecured(client)
        lacks_tls = loss.new_mode and client.insecure_reason == NO_TLS
        if is_unsecured or lacks_tls:
            # Before enforcement, a client without a token has no principal to record its needs.
            if client.identity == ANYONE and ANYONE in self._node.catalog.identities.by_name:
                return f"would be refused, unless it has TLS and the grants of {ANYONE!r} suffice"
            return "would be refused"

        if loss.fingerprint and client.fingerprint == loss.fingerprint:
            return "uses the previous fingerprint"
        if loss.ends_secret and client.identity == OPERATOR:
            return "uses the cluster secret"

        if client.token_hash in loss.tokens:
            # Only the claims of the old rule are stored, so the next login cannot be predicted.
            before_and_after = loss.grants.get(client.identity, ())
            is_revoked = None in before_and_after
            if rule_name_of(client.identity) and not is_revoked:
                return "would need a new login, which fails unless a rule accepts its JWT"
            return "uses a token that ends"

        if client.identity not in loss.grants or client.needs is None:
            return ""
        used = client.needs.all()
        if effect := _effect(client.identity, used, loss, is_lost):
            return effect
        before, after = loss.grants[client.identity]
        return self._lost_call(used, before, after or Grants())

    def _lost_call(self, used: list[Need], before: Grants, after: Grants) -> str:
        """Describe an enforced service that a client looks up, and could no longer call."""
        for action, service in used:
            if action != needs.RESOLVE or service not in self._node.catalog.enforced:
                continue
            if covers_service(before.calls, service) and not covers_service(after.calls, service):
                return f"could no longer call {service!r}"
        return ""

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
        prefix = session_of(identity, "")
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
        held = set[Need]()
        for kind, resource in catalog.owners.resources_of(name):
            if kind == LOCK_SESSION:
                held.add((needs.LOCK, resource))
            elif kind in catalog.services.by_name:  # The kind of an instance is its service.
                held.add((needs.REGISTER, kind))
        if held and (effect := _effect(name, sorted(held), loss, partial(self._is_lost, loss))):
            yield f"{name} has instances or locks and {effect}"

    def _is_lost(self, loss: Loss, identity: str, need: Need) -> bool:
        """Return True if an identity's grants allow a need before a loss, but not after it.

        A need to list services or keys is lost if any existing one would no longer be visible.
        """
        action, name = need
        across = self._registry.unfiltered.across_sites()
        parts: list[Need] = [need]
        if action == needs.LIST:
            parts = [(needs.RESOLVE, service) for service in across.catalog.service_names()]
        elif action == needs.READ_KEYS:
            keys = [name, *(pair.key for pair in self._node.catalog.keys.under(name))]
            parts = [(needs.READ_KEY, key) for key in keys]

        had, has = loss.grants[identity]
        before = FilteredCatalog(across, Identity(identity, had, generation=0))
        after = FilteredCatalog(across, Identity(identity, has or Grants(), generation=0))
        return any(not _allows(after, part) and _allows(before, part) for part in parts)


def _refusal(lines: list[str]) -> str:
    fix = "Update or stop them first, or pass --anyway."
    return f"This change would cut off clients: {'; '.join(lines)}. {fix}" if lines else ""


def _effect(
    identity: str, used: list[Need], loss: Loss, is_lost: Callable[[str, Need], bool]
) -> str:
    """Describe the first thing that an identity could no longer do, or return ""."""
    before, after = loss.grants[identity]
    if after is None:
        return "would be revoked"
    # The client's names would stand for other services and keys, whatever the grants allow.
    if before.namespace != after.namespace:
        return "would move to another namespace"

    for action, name in used:
        if is_lost(identity, (action, name)):
            _, verb = action
            if action in (needs.READ_KEY, needs.READ_KEYS, needs.WRITE_KEY):
                return f"could no longer {verb} {quoted_key(name)}".rstrip()
            return f"could no longer {verb} {name!r}" if name else f"could no longer {verb}"
    return ""


def _allows(catalog: FilteredCatalog, need: Need) -> bool:
    identity = catalog.identity
    action, name = need
    match action:
        case needs.RESOLVE:
            return catalog.allows(name)
        case needs.REGISTER:
            return identity.grants.admin or may_register(identity.grants, name)
        case needs.READ_KEY:
            return may(identity, ReadKey(name))
        case needs.WRITE_KEY:
            return may(identity, DropKey(name))
        case needs.LOCK:
            return may(identity, CloseLockSession(name))
        case _:
            request_kind, _ = action
            return may_request(identity, request_kind, name)


def loss_of(before: Catalog, command: Command) -> Loss:
    """Return the access that an admin's command would take away, without changing the catalog."""
    after = _copy_access(before)
    after.services.author = Author("", OPERATOR, "")
    apply = COMMANDS[type(command)]
    if isinstance(apply(after, command), Refused):
        return Loss()  # The write will report the reason.

    old = before.identities
    new = after.identities
    new_mode = "" if after.mode == before.mode else after.mode
    grants = dict[str, tuple[Grants, Grants | None]]()
    for name in {DNS, *old.by_name}:
        if new_mode or old.by_name.get(name) is not new.by_name.get(name):
            had = _grants_in(before, name)
            has = _grants_in(after, name)
            if had is not None and (has is None or not _includes(has, had)):
                grants[name] = had, has

    ended_tokens = {
        sha256: name
        for sha256, name in old.by_token_hash.items()
        if sha256 not in new.by_token_hash
    }
    return Loss(
        grants=grants,
        tokens=ended_tokens,
        # ``trust.previous`` is set only while a rotation of the secret is in progress.
        fingerprint="" if after.trust.previous else before.trust.previous,
        ends_secret=bool(after.trust.previous and not before.trust.previous),
        new_mode=new_mode,
    )


def _copy_access(catalog: Catalog) -> Catalog:
    """Return a catalog that has only copies of the tables that decide on access."""
    copy = Catalog(version=catalog.version)
    copy.now_ms = catalog.now_ms
    copy.serial = catalog.serial
    copy.trust = catalog.trust
    copy.identities = catalog.identities.copy()
    copy.declarations.sources = dict(catalog.declarations.sources)
    copy.declarations.services = dict(catalog.declarations.services)
    copy.declarations.workers = dict(catalog.declarations.workers)
    copy.declarations.jobs = dict(catalog.declarations.jobs)
    copy.enforced = dict(catalog.enforced)
    return copy


def _grants_in(catalog: Catalog, name: str) -> Grants | None:
    """Return the grants that limit an identity in the catalog's mode, or None if it is gone."""
    identity = catalog.identities.by_name.get(name) or IMPLIED.get(name)
    if identity is None or identity.is_revoked:
        return None
    if catalog.mode == "open" or (catalog.mode == "mixed" and name in WITHOUT_TOKEN):
        return Grants(admin=True, namespace=identity.grants.namespace)
    return identity.grants


def _includes(new: Grants, old: Grants) -> bool:
    """Return True if the new grants have the namespace, patterns and roles of the old ones."""
    if new.namespace != old.namespace:
        return False

    for has, had in zip(astuple(new), astuple(old), strict=True):
        # A field is a role (True includes False), the namespace, or a collection of patterns.
        is_single_value = isinstance(had, bool | str)
        is_included = has >= had if is_single_value else set(has) >= set(had)
        if not is_included:
            return False
    return True
