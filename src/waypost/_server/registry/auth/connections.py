"""Track a node's client connections, and authenticate them.

All APIs use this module, so the following rules are implemented in one place:

- Once the registry is secured, a token sent in plaintext from another machine is rejected.
- Once authentication is enforced, other machines must use TLS.
- A connection counts toward its identity's limits, or toward its network's limits until it
  authenticates. Every client begins without a token, so when that tenant is full, the network that
  holds the most loses a connection to a newcomer.
- A proxy may share an HTTP or xDS connection among tenants, so there only a request or a stream has
  an identity.
- The memory that a connection holds counts in the same way, even if authentication is off.

In mixed mode, the tracker also records which clients would be locked out by enforcement.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import Final, cast
from weakref import WeakValueDictionary

from waypost._protocol.identities import ANYONE, LOCAL, WARN_OF_END_MS, sha256_of
from waypost._protocol.ip import is_loopback
from waypost._protocol.problems import NodeProblem
from waypost._protocol.trust_rules import rule_name_of
from waypost._server.registry.auth.limits import FILES, UNFINISHED, WATCHED, Ledger, Limits, Usage
from waypost._server.registry.auth.principals import IdentityExpired, Principal, principal_of
from waypost._server.registry.auth.token_expiry import has_passed, tokens_left_ms
from waypost._server.registry.auth.unread import WRITE_BUFFER_BYTES, UnreadResponses
from waypost._server.registry.node import Node
from waypost._server.tenants import account_at, is_address, tenant_of
from waypost._server.transport.allowed_addresses import network_of
from waypost._server.transport.fd_limits import Files
from waypost.errors import Denied, Overloaded, Unauthenticated, WaypostError

log = logging.getLogger("waypost.server")

NATIVE: Final = "native"
RECENT_S: Final = 70
"""How long an insecure client is still reported after its last request.

Polling clients disconnect between requests, so the value must exceed the longest polling interval.
Prometheus has the longest interval, at one minute.
"""
_RECENT_MAX: Final = 4_096
"""The maximum number of recent insecure clients to track.

The limit prevents a network scan from exhausting memory.
"""
_SHOWN_MAX: Final = 20
"""The maximum number of items in a list of warnings. The limit keeps the status output readable."""
_CONNECTIONS: Final = "connections"
_PER_TENANT: Final = (_CONNECTIONS, UNFINISHED, WATCHED)
"""The resources of a connection of which each tenant has the whole limit."""
_WITHOUT_TOKEN: Final = tenant_of(account_at(""))


class ClientInfo:
    """The address, protocol and principal of a connection, or of its current request."""

    __slots__ = (
        "_all",
        "_held",
        "_unread",
        "_usage",
        "address",
        "insecure_reason",
        "is_counted",
        "is_exposed",
        "is_relayed",
        "principal",
        "protocol",
        "refuse",
        "transport",
    )

    def __init__(
        self,
        connection_tracker: "ConnectionTracker",
        protocol: str,
        address: str,
        *,
        is_exposed: bool,
    ) -> None:
        self._all = connection_tracker
        self._usage: Usage | None = None
        self._held: dict[str, tuple[Usage, int]] = {}
        """The bytes that this connection holds for each purpose, and the usage that counts them."""
        self._unread: Usage | None = None
        self.protocol = protocol
        self.address = address
        self.is_exposed = is_exposed
        """True if the connection comes from another machine and does not use TLS."""
        self.is_relayed = False
        """Whether the client is a proxy that sends requests on behalf of other clients."""
        self.transport: asyncio.BaseTransport | None = None
        self.refuse: Callable[[], bool] | None = None
        """A function that refuses the current request and closes, or returns False if it cannot."""
        self.principal: Principal | None = None
        self.is_counted = False
        """True if the connection counts toward the limits of a principal."""
        self.insecure_reason = ""
        """The reason why this client would be rejected if authentication were enforced.

        It is empty if the client would be accepted.
        """

    def identify(self, token: str, token_hashes: Sequence[bytes] = ()) -> Principal | None:
        """Authenticate the client by its token, or by the token hashes of its certificate or login.

        Returns:
            The principal, or None if the client is anonymous and authentication is not enforced.

        Raises:
            Unauthenticated: The token is unknown or has expired, or a required token is missing.
            Denied: The client must use TLS.
            Overloaded: The identity or network has too many connections.
        """
        principal = self._find_principal(token, token_hashes)
        self.count_toward(principal)
        return self._adopt(principal)

    def authenticate(self, token: str, token_hashes: Sequence[bytes] = ()) -> Principal | None:
        """Authenticate the client like ``identify``, but leave ``count_toward`` to the caller."""
        return self._adopt(self._find_principal(token, token_hashes))

    def count_toward(self, principal: Principal | None) -> None:
        """Count the connection and its bytes toward a principal, or raise ``Overloaded``."""
        if principal is not None:
            self._count_with(principal.usage)

    def count_toward_account(self, account: str) -> None:
        """Count the connection toward an identity that a node has confirmed to an agent."""
        self._count_with(self._all.usage_of_account(account))

    def _count_with(self, usage: Usage | None) -> None:
        self._count_for(usage)
        self.is_counted = True
        if self._held:
            self._move_held(usage)

    def forget(self) -> None:
        """Stop counting the connection toward anyone, because its next user may be another."""
        if self.insecure_reason:
            self._all.remember(self)
        if self._usage is not None:
            self._count_for(None)
        self.principal, self.is_counted, self.insecure_reason = None, False, ""

    def _adopt(self, principal: Principal | None) -> Principal | None:
        before, self.principal = self.principal, principal
        if principal is not None and (before is None or before.identity is not principal.identity):
            self.note("log-in")
        self.insecure_reason = (
            "without a token" if principal is None else "without TLS" * self.is_exposed
        )
        if self.insecure_reason and self.protocol != NATIVE:
            self._all.remember(self)
        return principal

    def _find_principal(self, token: str, token_hashes: Sequence[bytes]) -> Principal | None:
        node = self._all.node
        table = node.catalog.identities
        known = [each for each in token_hashes if each in table.by_token_hash]
        known += [each for each in token_hashes if each in table.by_expired_hash]
        is_local = not self.is_relayed and is_loopback(self.address)
        try:
            if token_hashes and not token:
                principal: Principal | None = Principal(node.writes, (known or token_hashes)[0])
            else:
                principal = principal_of(node, token, is_local=is_local)
            if principal is not None and rule_name_of(principal.identity.name):
                self._require_unexpired(principal)
        except Unauthenticated:
            self.require_tls(None)
            if self.protocol == NATIVE or node.catalog.identities.is_enforced:
                raise
            # Treat the client as anonymous. Third-party clients are often still configured with a
            # token for the registry that they used before Waypost.
            return None
        self.require_tls(principal)
        if principal is not None:
            principal.protocol, principal.address = self.protocol, principal.address or self.address
            principal.usage = self._all.usage_of(principal, self.address)
        return principal

    def _require_unexpired(self, principal: Principal) -> None:
        """Reject a workload's expired token, unless no quorum exists to issue a new one.

        The catalog keeps such a token for a moment after an outage, but only for open connections.
        """
        node = self._all.node
        if has_passed(node, principal.until_ms) and not node.is_cut_off:
            raise IdentityExpired(principal.identity.name)

    def require_tls(self, principal: Principal | None) -> None:
        """Raise ``Denied`` if the connection uses plaintext where TLS is required."""
        node = self._all.node
        if not self.is_exposed or (mode := node.catalog.mode) == "open":
            return
        remedy = self._all.ways_to_tls.get(self.protocol)
        if remedy is None and not node.keys.fingerprint:
            return  # Allow plaintext, because a node without a certificate cannot offer TLS.
        if principal is not None and principal.has_token:
            self._all.exposed(principal, self.address)
        elif mode == "mixed":
            return
        # Don't redirect to TLS. The client would follow the redirect but keep sending its token in
        # plaintext first.
        raise Denied(
            "This registry requires a token and accepts tokens from other machines only over "
            "TLS. "
            + (
                remedy
                or "Use the full connection string printed by 'waypost allow', including the "
                "part after '#'."
            )
        )

    def count_as_unauthenticated(self) -> None:
        """Count an unauthenticated connection toward the connection limit of its source network.

        Raises:
            Overloaded: The network has too many connections.
        """
        if self._all.is_enforced:
            self._count_for(self._all.usage_of(None, self.address))

    def _count_for(self, usage: Usage | None) -> None:
        if usage is self._usage or (usage is not None and self not in self._all.present):
            return
        limits = self._all.connection_limits(self.protocol)
        if usage is not None:
            for taken, (what, limit) in enumerate(limits):
                try:
                    self._take(usage, what, limit, 1)
                except Overloaded:
                    for each, _ in limits[:taken]:
                        self._give_back(usage, each, 1)
                    raise
        if self._usage is not None:
            for what, _ in limits:
                self._give_back(self._usage, what, 1)
        self._usage = usage

    def _take(self, usage: Usage, what: str, limit: int, count: int) -> None:
        """Reserve connections or bytes, if necessary by closing others without a token."""
        while True:
            try:
                usage.take(what, limit, count, is_shared=what not in _PER_TENANT)
                break
            except Overloaded:
                if not self._all.displace(self, usage.account, what, count):
                    raise
        if is_address(usage.account):
            self._all.displaceable.setdefault((usage.account, what), {})[self] = None

    def _give_back(self, usage: Usage, what: str, count: int) -> None:
        """Release all that this connection holds of a resource."""
        usage.give_back(what, count)
        if holders := self._all.displaceable.get((usage.account, what)):
            del holders[self]
            if not holders:
                del self._all.displaceable[usage.account, what]

    def _move_held(self, usage: Usage | None) -> None:
        """Count the held bytes toward another usage, because the client has authenticated."""
        for what, (before, size) in list(self._held.items()):
            if usage is None:
                del self._held[what]
            elif usage is before:
                continue
            else:
                self._take(usage, what, usage.bytes_max(what), size)
                self._held[what] = usage, size
            self._give_back(before, what, size)

    @property
    def usage(self) -> Usage | None:
        """The counters that this client's memory counts toward, or None if it has no limits."""
        if self.principal is not None:
            return self.principal.usage
        return self._usage or self._all.usage_of(None, self.address)

    @property
    def account(self) -> str:
        """The account in whose turns the scheduler runs this client's work."""
        if self.principal is None:
            return self._all.account_of("", self.address)
        return "" if self.principal.usage is None else self.principal.usage.account

    def hold(self, what: str, size: int) -> None:
        """Set the number of bytes that this connection holds for ``UNFINISHED`` or ``WATCHED``.

        Raises:
            Overloaded: The identity or network would exceed its limit. The size is unchanged.
        """
        if size or what in self._held:
            self.hold_more(what, size - self._held.get(what, (None, 0))[1])

    def hold_more(self, what: str, size: int) -> None:
        """Add to the size in ``hold``, or subtract from it if ``size`` is negative."""
        usage, before = self._held.get(what) or (self.usage if size > 0 else None, 0)
        if usage is None or not size or self not in self._all.present:
            return
        if before + size > 0:
            self._take(usage, what, usage.bytes_max(what), size)
            self._held[what] = usage, before + size
        else:
            self._give_back(usage, what, before)
            del self._held[what]

    def hold_watch(self, usage: Usage | None, size: int) -> None:
        """Count a watch of ``size`` bytes, or raise ``Overloaded``.

        ``usage`` belongs to the principal that opens the watch, if there is one.
        """
        self.hold_more(WATCHED, size)
        try:
            if usage is not None:
                usage.take("watches", usage.limits.watches)
        except Overloaded:
            self.hold_more(WATCHED, -size)
            raise

    def release_watch(self, usage: Usage | None, size: int) -> None:
        """Undo ``hold_watch``."""
        self.hold_more(WATCHED, -size)
        if usage is not None:
            usage.give_back("watches")

    def note_unread(self, size: int, response: Hashable = None) -> None:
        """Record the size of the data that the client has not read yet, or 0 if it has caught up.

        The connection is aborted if its tenant has too much unread data. ``response`` is a key
        for data that is shared with other connections.
        """
        transport = cast("asyncio.WriteTransport", self.transport)
        if not size:
            if self._unread is not None:
                self._unread.unread.remove(transport)
                self._unread = None
        elif not transport.is_closing() and (usage := self._unread or self.usage) is not None:
            self._unread = usage
            self._all.with_unread.add(usage.unread)
            key = self if response is None else response
            usage.unread.add(transport, usage.account, key, size, self._all.clock())

    def note(self, what: str, about: str = "", *, by: str = "") -> None:
        """Record an event of this client in the access log."""
        trail = self._all.node.audit_trail
        if trail is not None:
            by = by or (ANYONE if self.principal is None else self.principal.identity.name)
            trail.saw(by, what, self.protocol, self.address, about)

    def note_refusal(self, error: WaypostError) -> None:
        """Record that the client was rejected, and notify the observers of expired tokens."""
        if isinstance(error, IdentityExpired):
            self._all.node.eviction_pause.logins.refused(error.name)
            for callback in self._all.on_expired_token:
                callback(error.name)
        self.note("refused", f"{self.address}: {error.code}", by=ANYONE)

    def give_way(self) -> bool:
        """Close the connection and release its resources. Return False if that is not possible."""
        if self.transport is None or (self.refuse is not None and not self.refuse()):
            return False
        if self.refuse is None:
            cast("asyncio.WriteTransport", self.transport).abort()
        self.leave()
        return True

    def leave(self) -> None:
        """Stop tracking this connection. Call this method after the connection has closed."""
        self._count_for(None)
        self.note_unread(0)
        while self._held:
            what, (usage, size) = self._held.popitem()
            self._give_back(usage, what, size)
        self._all.present.discard(self)


class ConnectionTracker:
    """The client connections of one node or agent, across all APIs."""

    def __init__(
        self,
        limits: Limits,
        files: Files,
        clock: Callable[[], int],
        node: Node | None = None,
    ) -> None:
        """An agent passes no ``node``. It limits client memory, but does not authenticate."""
        self._node = node
        self.limits = limits
        self.files = files
        self.clock = clock
        self.present: set[ClientInfo] = set()
        self.with_unread: set[UnreadResponses] = set()
        """The responses of the tenants that have had unread ones since the last tick."""
        self.capacities: dict[str, int] = {}
        """The maximum number of connections of each protocol that has such a limit."""
        self.displaceable: dict[tuple[str, str], dict[ClientInfo, None]] = {}
        """The connections without a token that hold each resource, by account and resource."""
        self._ledger = Ledger(clock)
        self.ways_to_tls: dict[str, str] = {}
        """Instructions for switching a client to TLS, for each protocol that has a TLS port."""
        self.on_expired_token: list[Callable[[str], None]] = []
        """Callbacks that receive the identity of each expired token that is refused."""
        self._by_identity: dict[str, Usage] = {}
        self._in_use: WeakValueDictionary[str, Usage] = WeakValueDictionary()
        self._recent: dict[tuple[str, str, str], int] = {}
        self._exposed: dict[str, tuple[Principal, str]] = {}

    @property
    def node(self) -> Node:
        assert self._node is not None, "Only a node authenticates its clients."
        return self._node

    @property
    def is_enforced(self) -> bool:
        """True if clients must authenticate."""
        return self._node is not None and self._node.catalog.identities.is_enforced

    def enter(self, protocol: str, address: str, *, is_exposed: bool = False) -> ClientInfo:
        """Start tracking a new connection. Call ``leave`` on the result to stop tracking it."""
        client_info = ClientInfo(self, protocol, address, is_exposed=is_exposed)
        self.present.add(client_info)
        return client_info

    def enter_by(self, protocol: str, transport: asyncio.BaseTransport) -> ClientInfo:
        """Track a new connection, taking its address and TLS state from an asyncio transport."""
        theirs, ours = (host_of(transport.get_extra_info(end)) for end in ("peername", "sockname"))
        is_near = theirs == ours or is_loopback(theirs)
        is_plain = transport.get_extra_info("ssl_object") is None
        client_info = self.enter(protocol, theirs, is_exposed=is_plain and not is_near)
        client_info.transport = transport
        if not is_plain:  # TLS transports buffer eight times as much by default.
            cast("asyncio.WriteTransport", transport).set_write_buffer_limits(WRITE_BUFFER_BYTES)
        return client_info

    def tick(self, now_ns: int) -> None:
        """Close the stalled connections of the clients that have too much unread data."""
        for unread in list(self.with_unread):
            unread.close_stalled(now_ns)
            if not unread.total:
                self.with_unread.remove(unread)

    def connection_limits(self, protocol: str) -> list[tuple[str, int]]:
        """Return the resources of which a connection takes one unit, with their limits."""
        limits = [(_CONNECTIONS, self.limits.connections), (FILES, self.files.for_clients)]
        if protocol in self.capacities:
            limits.append((f"{protocol} connections", self.capacities[protocol]))
        return limits

    def displace(self, client: ClientInfo, account: str, what: str, count: int) -> bool:
        """Close an older connection without a token, and return True if there was one.

        It belongs to an address that holds far more than ``account``. An HTTP request may also
        displace the unfinished requests of its own address, which any tenant may share through a
        proxy or an agent.
        """
        resource, accounts = self._ledger.resources[what], list[str]()
        if tenant_of(account) == _WITHOUT_TOKEN and resource.held_by_tenant(_WITHOUT_TOKEN):
            largest = resource.largest(_WITHOUT_TOKEN)
            # The factor keeps two busy addresses from closing each other's connections in turn.
            if resource.held(largest) >= 2 * (resource.held(account) + count):
                accounts.append(largest)
        if what == UNFINISHED and client.refuse is not None:
            accounts.append(account)
        for each in accounts:
            for older in self.displaceable.get((each, what), ()):
                if older is client:
                    break
                if older.give_way():
                    return True
        return False

    @property
    def is_crowded(self) -> bool:
        """False if there are so few connections that nobody can have reached a share of them."""
        limit = min(self.limits.connections, self.files.for_clients, *self.capacities.values())
        return 8 * len(self.present) >= limit

    def usage_of(self, principal: Principal | None, address: str) -> Usage | None:
        """Return the usage counters of a principal, or of the client's network if it has no token.

        Return None for an admin, because admins have no limits.
        """
        if principal is None or not principal.has_token:
            # The clients of an agent can choose any number of loopback addresses.
            is_tenant = self._node is not None and not self.is_enforced
            return self.usage_of_account(account_at(network_of(address), is_tenant=is_tenant))
        if principal.identity.grants.admin:
            return None
        who = principal.identity.name
        if who not in self._by_identity:
            self._forget_revoked()
            self._by_identity[who] = self._new(who)
        return self._by_identity[who]

    def account_of(self, token: str, address: str) -> str:
        """Return the scheduler's account for a request that is not yet authenticated."""
        if not self.is_enforced:
            return ""
        name = token and self.node.catalog.identities.by_token_hash.get(sha256_of(token))
        return name or account_at(network_of(address))

    def usage_of_account(self, account: str) -> Usage:
        """Return the counters of an account, which exist only while they are in use."""
        return self._in_use.get(account) or self._in_use.setdefault(account, self._new(account))

    def _forget_revoked(self) -> None:
        """Drop the counters of revoked identities, once they outnumber the existing ones."""
        names = self.node.catalog.identities.by_name
        if len(self._by_identity) > 2 * len(names):
            self._by_identity = {who: use for who, use in self._by_identity.items() if who in names}

    def _new(self, who: str) -> Usage:
        return Usage(who, self.limits, self._ledger)

    def remember(self, client_info: ClientInfo) -> None:
        """Record an insecure client, so that the status lists it even while it is disconnected."""
        key = client_info.address, client_info.protocol, client_info.insecure_reason
        self._recent.pop(key, None)
        self._recent[key] = self.clock()
        if len(self._recent) > _RECENT_MAX:
            del self._recent[next(iter(self._recent))]

    def exposed(self, principal: Principal, address: str) -> None:
        """Record that a token was sent in plaintext.

        The node's status then includes a warning until the token becomes invalid.
        """
        name = principal.identity.name
        if name not in self._exposed:
            log.warning("%s", _exposure(name, address))
            for other, (earlier, _) in list(self._exposed.items()):
                try:
                    earlier.refresh()
                except Unauthenticated:
                    del self._exposed[other]
        self._exposed[name] = principal, address

    def unsecured(self, insecure_reason: str = "") -> list[str]:
        """Describe the clients that lack a token or TLS, optionally filtered by reason."""
        counts = Counter(
            (v.address, v.protocol, v.insecure_reason) for v in self.present if v.insecure_reason
        )
        since_ns = self.clock() - RECENT_S * 1_000_000_000
        recent = {key for key, at_ns in self._recent.items() if at_ns > since_ns}
        return _first(
            [
                f"{key[0]} connects to {self.node.name} over {key[1]} {key[2]} "
                + (f"({counts[key]} connected)" if key in counts else f"(in the last {RECENT_S} s)")
                for key in sorted(recent | set(counts))
                if insecure_reason in ("", key[2]) and not self._is_let_in(*key)
            ]
        )

    def _is_let_in(self, address: str, _: str, insecure_reason: str) -> bool:
        """Return True if the client is on this machine and local clients need no token."""
        names = self.node.catalog.identities.by_name
        return insecure_reason == "without a token" and is_loopback(address) and LOCAL in names

    def problems(self) -> list[NodeProblem]:
        """Return warnings about insecure clients, leaked or expiring tokens, and rotations."""
        node = self.node
        insecure: list[tuple[str, str]] = []
        if node.catalog.mode == "mixed":
            fix = "Create a connection string with 'waypost allow'."
            insecure += [
                (f"Some clients are not secured: {each}. {fix}", "unsecured clients")
                for each in self.unsecured()
            ]
        for name, (principal, address) in self._exposed.items():
            with contextlib.suppress(Unauthenticated):
                principal.refresh()
                insecure.append((_exposure(name, address), f"token of {name}"))
        if node.keys.previous is not None:
            insecure.append((self._rotation(), "previous fingerprint"))
        ending = [
            f"The token of {name!r} expires in {left_ms / 3_600_000:.0f} h. Run 'waypost "
            f"rotate {name}' if it is still needed."
            for name, left_ms in tokens_left_ms(node).items()
            if left_ms < WARN_OF_END_MS and not node.is_cut_off
        ]
        return [
            *(NodeProblem("InsecureAccess", "warning", *each) for each in insecure),
            *(
                NodeProblem("CredentialEnding", "warning", text, "tokens")
                for text in _first(ending)
            ),
        ]

    def _rotation(self) -> str:
        outdated = {
            f"{each.principal.identity.name if each.principal else ANYONE} at {each.address}"
            for each in self.present
            if each.transport is not None and self.node.keys.is_outdated(each.transport)
        }
        who = ", ".join(_first(sorted(outdated))) or "no native client of this node"
        return (
            f"The previous fingerprint is still accepted and is used by {who}. When all clients "
            f"use #{self.node.keys.fingerprint}, run 'waypost cluster rotate --finish'."
        )


def host_of(end: tuple[str, int] | str | None) -> str:
    """Return the host of a socket address. Unix sockets count as loopback."""
    return end[0] if isinstance(end, tuple) else "127.0.0.1" if end is not None else ""


def _first(lines: list[str]) -> list[str]:
    more = len(lines) - _SHOWN_MAX
    return lines if more <= 0 else [*lines[:_SHOWN_MAX], f"and {more} more"]


def _exposure(name: str, address: str) -> str:
    fix = f"Replace it with 'waypost rotate {name} --old 0s'."
    if rule_name_of(name):
        fix = f"End it with 'waypost revoke {name}', and restart the workload."
    sent = f"A token of {name!r} was sent in plaintext by {address}"
    return f"{sent} and may have been intercepted. {fix}"
