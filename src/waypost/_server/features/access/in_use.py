"""Refuse a change of access if a client could no longer do what it does now.

There is no rule per command. The command is applied to a copy of the access tables, and ``Loss``
lists whatever the copy lacks. That is then compared with four groups of clients:

- Connected clients. Each node checks its own.
- Providers that have instances but no connection at the moment. They are found through their
  sessions in the catalog, and may be unable to log in again.
- Clients that have recently moved from one node to another. The new node may not have seen yet
  which services they use, but the old node remembers that.
- Owners of instances and locks in the catalog. They count even while their node is down.

Here, a need is a pair of an action and a name, and an action is a request kind with its verb (see
``auth.needs``).

The result has one line of text for each affected client. It names the clients of all tenants, so
only admins and viewers may receive it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from waypost._base.protocol.access.credentials import ANYONE, DNS, WITHOUT_TOKEN
from waypost._base.protocol.access.identities import (
    IMPLIED,
    OPERATOR,
    Grants,
    Identity,
    covers_service,
    may_register,
)
from waypost._base.protocol.access.key_names import quoted_key
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.native.commands import (
    Apply,
    CloseLockSession,
    Command,
    DropKey,
    ReadKey,
    Refused,
)
from waypost._base.protocol.native.declarations import EntryChange
from waypost._base.protocol.native.wire import encode
from waypost._server.catalog.access.grants import may_request
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.access.session_ids import session_of
from waypost._server.catalog.apply import COMMANDS
from waypost._server.catalog.history import Author
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import LOCK_SESSION, SESSION
from waypost._server.registry.auth import needs
from waypost._server.registry.auth.needs import Need
from waypost._server.registry.auth.principals import PRINCIPAL, Principal
from waypost._server.registry.auth.seen_clients import (
    NO_TLS,
    RECENT_S,
    SeenClient,
    first_lines,
    is_dns_local_only,
)
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import Channel
from waypost._server.registry.views.filtered_catalog import FilteredCatalog
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Rejected, Unavailable

# How long the check waits after a node has restarted or failed. A client notices a silent node and
# completes its longest backoff within this time.
RECONNECT_S: Final = 10


class _GrantChange(NamedTuple):
    before: Grants

    # The identity's grants after the change, or None if the change removes the identity.
    after: Grants | None


class Loss(msgspec.Struct, frozen=True):
    # The change of each identity that loses any grant, by name.
    grants: dict[str, _GrantChange] = {}

    tokens: dict[bytes, str] = {}  # The identity of each token that ends, by the hash of the token.
    fingerprint: str = ""  # The previous fingerprint if the change ends its validity, or else "".
    ends_secret: bool = False  # Whether the change replaces the cluster secret.
    new_mode: str = ""  # The security mode after the change, or "" if it stays the same.
    closes_dns: bool = False  # Whether the nodes stop answering the DNS queries of other machines.


def _loss_of(before: Catalog, command: Command) -> Loss:
    """Return the access that an admin's command would take away, without changing the catalog."""
    after = _copy_access(before)
    after.services.author = Author("", OPERATOR, "")
    apply = COMMANDS[type(command)]
    if isinstance(apply(after, command), Refused):
        return Loss()  # The write will report the reason.

    ended_tokens = {
        sha256: name
        for sha256, name in before.identities.by_token_hash.items()
        if sha256 not in after.identities.by_token_hash
    }
    # ``trust.previous`` is the previous fingerprint while the secret is being rotated, or else "".
    was_rotating = bool(before.trust.previous)
    is_rotating = bool(after.trust.previous)
    finishes_rotation = was_rotating and not is_rotating
    starts_rotation = is_rotating and not was_rotating
    return Loss(
        grants=_reduced_grants(before, after),
        tokens=ended_tokens,
        fingerprint=before.trust.previous if finishes_rotation else "",
        ends_secret=starts_rotation,
        new_mode="" if after.mode == before.mode else after.mode,
        closes_dns=is_dns_local_only(after) and not is_dns_local_only(before),
    )


def _reduced_grants(before: Catalog, after: Catalog) -> dict[str, _GrantChange]:
    old = before.identities.by_name
    new = after.identities.by_name
    is_same_mode = after.mode == before.mode

    changes = dict[str, _GrantChange]()
    for name in {DNS, *old}:  # The identity of DNS clients exists even if it is not stored.
        if is_same_mode and old.get(name) is new.get(name):
            continue
        old_grants = _grants_in(before, name)
        new_grants = _grants_in(after, name)
        if old_grants is None:
            continue
        if new_grants is None or not _includes(new_grants, old_grants):
            changes[name] = _GrantChange(old_grants, new_grants)
    return changes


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

    is_unrestricted = catalog.mode == "open" or (catalog.mode == "mixed" and name in WITHOUT_TOKEN)
    if is_unrestricted:
        return Grants(admin=True, namespace=identity.grants.namespace)
    return identity.grants


def _includes(new: Grants, old: Grants) -> bool:
    """Return True if the new grants have the namespace, patterns and roles of the old ones."""
    if new.namespace != old.namespace:
        return False

    for new_field, old_field in zip(astuple(new), astuple(old), strict=True):
        if isinstance(old_field, str):
            continue  # The namespace, which was compared above
        if isinstance(old_field, bool):  # A role
            is_included = new_field or not old_field
        else:  # A collection of patterns
            is_included = set(new_field) >= set(old_field)
        if not is_included:
            return False
    return True


class _LossEffects:
    """Finds the effects of one loss of access on the clients of this node.

    Each is the end of a sentence about a client, such as "would be revoked", or "" for none.
    """

    def __init__(self, registry: NodeRegistry, loss: Loss) -> None:
        self._registry = registry
        self._node = registry.node
        self._clients = registry.connection_tracker.clients
        self._loss = loss
        # The cached results of `_is_lost`, because many clients share an identity.
        self._lost_needs: dict[tuple[str, Need], bool] = {}

    def on_client(self, client: SeenClient) -> str:
        """Return the first effect on a client, or "" if there is none."""
        return (
            self._of_new_mode(client)
            or self._of_ended_credential(client)
            or self._of_reduced_grants(client)
        )

    def on_identity(self, identity: str, used: list[Need]) -> str:
        """Return the first effect on an identity that loses grants and has the needs ``used``."""
        before, after = self._loss.grants[identity]
        if after is None:
            return "would be revoked"
        # The client's names would stand for other services and keys, whatever the grants allow.
        if before.namespace != after.namespace:
            return "would move to another namespace"

        for need in used:
            if (identity, need) not in self._lost_needs:
                self._lost_needs[identity, need] = self._is_lost(identity, need)
            if self._lost_needs[identity, need]:
                return _describe_lost(need)
        return ""

    def _of_new_mode(self, client: SeenClient) -> str:
        """Return an effect if the new security mode would refuse the client's connection."""
        new_mode = self._loss.new_mode
        is_unsecured = new_mode == "enforced" and self._clients.is_unsecured(client)
        # Both "mixed" and "enforced" mode require TLS. The value is "" if the mode stays the same.
        lacks_tls = new_mode and client.insecure_reason == NO_TLS
        if not (is_unsecured or lacks_tls):
            return ""

        # A client without a token gets the grants of ANYONE. Whether they suffice is unknown,
        # because the needs of such a client are not recorded before the grants are enforced.
        if client.identity == ANYONE and ANYONE in self._node.catalog.identities.by_name:
            return f"would be refused, unless it has TLS and the grants of {ANYONE!r} suffice"
        return "would be refused"

    def _of_ended_credential(self, client: SeenClient) -> str:
        """Return an effect if the client uses a fingerprint, secret or token that ends."""
        loss = self._loss
        if loss.fingerprint and client.fingerprint == loss.fingerprint:
            return "uses the previous fingerprint"
        if loss.ends_secret and client.identity == OPERATOR:
            return "uses the cluster secret"
        if client.token_hash not in loss.tokens:
            return ""

        change = loss.grants.get(client.identity)
        is_revoked = change is not None and change.after is None
        logs_in_with_jwt = bool(rule_name_of(client.identity))
        if logs_in_with_jwt and not is_revoked:
            # Only the claims of the old rule are stored, so the next login cannot be predicted.
            return "would need a new login, which fails unless a rule accepts its JWT"
        return "uses a token that ends"

    def _of_reduced_grants(self, client: SeenClient) -> str:
        """Return an effect if the client has used a grant that its identity loses."""
        if client.identity not in self._loss.grants or client.needs is None:
            return ""

        used = client.needs.all()
        if effect := self.on_identity(client.identity, used):
            return effect
        before, after = self._loss.grants[client.identity]
        return self._lost_call(used, before, after or Grants())

    def _lost_call(self, used: list[Need], before: Grants, after: Grants) -> str:
        """Return an effect if a client resolves a service whose mutual TLS would now refuse it."""
        for action, service in used:
            if action != needs.RESOLVE or service not in self._node.catalog.enforced:
                continue
            if covers_service(before.calls, service) and not covers_service(after.calls, service):
                return f"could no longer call {service!r}"
        return ""

    def _is_lost(self, identity: str, need: Need) -> bool:
        """Return True if an identity's grants allow a need before the loss, but not after it.

        A need to list services or keys is lost if any existing one would no longer be visible.
        """
        action, name = need
        all_sites = self._registry.unfiltered.across_sites()
        parts: list[Need] = [need]
        if action == needs.LIST:
            parts = [(needs.RESOLVE, service) for service in all_sites.catalog.service_names()]
        elif action == needs.READ_KEYS:
            keys = [name, *(pair.key for pair in self._node.catalog.keys.under(name))]
            parts = [(needs.READ_KEY, key) for key in keys]

        old_grants, new_grants = self._loss.grants[identity]
        before = FilteredCatalog(all_sites, Identity(identity, old_grants, generation=0))
        after = FilteredCatalog(all_sites, Identity(identity, new_grants or Grants(), generation=0))
        return any(not _allows(after, part) and _allows(before, part) for part in parts)


def _describe_lost(need: Need) -> str:
    action, name = need
    _, verb = action
    if action in (needs.READ_KEY, needs.READ_KEYS, needs.WRITE_KEY):
        return f"could no longer {verb} {quoted_key(name)}".rstrip()
    return f"could no longer {verb} {name!r}" if name else f"could no longer {verb}"


def _allows(catalog: FilteredCatalog, need: Need) -> bool:
    """Return True if the identity for which a catalog is filtered has the permission ``need``.

    Permissions on keys and locks are defined for commands, so a sample command is tested for them.
    """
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


class Findings(msgspec.Struct, frozen=True):
    """The effect of a loss on the clients of one node."""

    # A description of each connected client and disconnected provider that is affected.
    lines: list[str]

    wait_s: float  # The time until the clients from before the node's restart have reconnected.
    # A description of each affected client that has recently left this node, by client id. Such a
    # client may have stopped. It counts only if some node lists its id in `connected`.
    departed: dict[str, str] = {}
    connected: list[str] = []  # The ids of this node's clients whose identities lose grants.


class InUseCheck:
    """Finds the clients of all nodes that a change would cut off."""

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node
        self._clients = registry.connection_tracker.clients
        self._departures = registry.connection_tracker.departures
        # The time at which this node restarted, or 0 if it has no secret from an earlier run.
        self._restarted_ns = self._node.clock() if self._node.keys.were_stored else 0
        self._channel: Channel

    def attach(self) -> None:
        """Respond to the peers' searches, and guard the changes of the cluster version."""
        self._channel = self._node.peers.channel("find clients in use", self._respond)
        self._registry.cluster_version.require_harmless = self.require_harmless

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
        return await self.affected_by(_loss_of(self._node.catalog, command))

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
        effects = _LossEffects(self._registry, loss)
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

    async def _departed(self, effects: _LossEffects) -> dict[str, str]:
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
                lock_session = catalog.lock_sessions.find(resource)
                if lock_session is not None and lock_session.key:  # Each renewal needs the grant.
                    required.add((needs.WRITE_KEY, lock_session.key))
            elif kind in catalog.services.by_name:  # The kind of an instance is its service.
                required.add((needs.REGISTER, kind))
        if not required:
            return

        if effect := _LossEffects(self._registry, loss).on_identity(name, sorted(required)):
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
