"""List the clients that use a node, for warnings and for the check of changes to permissions.

A client with a connection of its own is listed until the connection closes, so a finished command
is not listed. A client that polls, as over HTTP, may be disconnected between its requests and never
reports that it has stopped. It is listed for ``RECENT_S`` after its last request.

A client's ``insecure_reason`` is ``NO_TOKEN`` or ``NO_TLS`` if enforced authentication would reject
it, and is otherwise empty. A DNS query has no credentials, so the grants of the identity ``dns``
apply to all DNS clients.
"""

import asyncio
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.credentials import ANYONE, DNS, LOCAL
from waypost._base.protocol.access.identities import IMPLIED, Grants
from waypost._base.protocol.versions import V2
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.needs import RESOLVE, Needs
from waypost._server.registry.auth.principals import LastRequest, Principal, identity_name
from waypost._server.registry.node import Node
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.model import ServiceName, namespace_of, qualified

HTTP: Final = "http"
NO_TOKEN: Final = "without a token"
NO_TLS: Final = "without TLS"

# How long a polling client counts after its last request. This must exceed the longest polling
# interval, which is Prometheus's minute.
RECENT_S: Final = 70

# How long an identity's HTTP needs are kept while it has a request open. This is longer than a
# blocking query can wait.
_BLOCKING_S: Final = 660

# How often old entries are removed. Each removal scans all connections.
_EXPIRE_EVERY_NS: Final = 5_000_000_000

# The maximum number of polling clients, so that a network scan cannot exhaust memory. Alerts depend
# on them, so each tenant has a share.
_RECENT_MAX: Final = 8_192

# The maximum number of clients in a message, which keeps the message readable.
_SHOWN_MAX: Final = 20

# The identity, address, protocol, insecure reason and token hash of a polling client.
_Key = tuple[str, str, str, str, bytes]

# The maximum number of closed connections whose lookups are kept. It limits memory.
_DEPARTED_MAX: Final = 1_024


def is_dns_local_only(catalog: Catalog) -> bool:
    """Return True if the nodes' DNS ports answer only loopback, until an admin allows ``dns``.

    The implied grants of ``dns`` serve only the nodes' own machines and the agents.
    """
    if not catalog.identities.is_enforced or catalog.version < V2:
        return False
    dns = catalog.identities.by_name.get(DNS)
    return dns is None or dns.grants == Grants()  # A revocation stores empty grants.


class DnsNeeds:
    """The needs of all DNS clients of one node together.

    The DNS server only notes its queries in ``lookups``. ``collect`` converts them into ``needs``.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        # The services of the latest DNS queries, each with the namespace of its client.
        self.lookups: dict[tuple[ServiceName, ...], str] = {}
        self.needs = Needs()
        # The address of the latest client on another machine that was served, and the time.
        self.latest_remote: tuple[str, int] | None = None

    def collect(self) -> None:
        """Move the queries from ``lookups`` into ``needs``."""
        dns_identity = self._node.catalog.identities.by_name.get(DNS, IMPLIED[DNS])
        dns_namespace = dns_identity.grants.namespace
        for services, client_namespace in self.lookups.items():
            for service in services:
                self.needs.add(RESOLVE, _name_in_grants(service, client_namespace, dns_namespace))
        self.lookups.clear()


def _name_in_grants(service: ServiceName, client_namespace: str, dns_namespace: str) -> str:
    """Return the name that the identity ``dns`` must be granted for a client to see a service.

    The grants of ``dns`` for its own namespace apply in each client's namespace. If ``dns`` is in
    "prod", a client in "test" thus sees "test/orders" if ``dns`` may resolve "prod/orders".
    """
    if namespace_of(service) != client_namespace:
        return service
    return qualified(service.removeprefix(f"{client_namespace}/"), dns_namespace)


class ClientDescription(Protocol):
    """The attributes of ``ClientInfo`` that describe a client."""

    address: str
    protocol: str
    insecure_reason: str
    fingerprint: str
    client_id: str
    principal: Principal | None
    transport: asyncio.BaseTransport | None


class SeenClient(NamedTuple):
    """The credentials of a client, and the permissions that it has used."""

    identity: str
    token_hash: bytes
    address: str
    protocol: str
    insecure_reason: str = ""
    fingerprint: str = ""
    needs: Needs | None = None


class SeenClients:
    """The clients of one node.

    ``select`` lists the connected and the polling clients. DNS queries have no credentials, so
    ``of_dns`` presents them all as one client.
    """

    def __init__(
        self, node: Node, present: Iterable[ClientDescription], clock: Callable[[], int]
    ) -> None:
        """Track the clients. ``present`` is a live collection of the open connections."""
        self._node = node
        self._present = present
        self.clock = clock
        # The polling clients, each with the time and the principal of its last request. The
        # principal refers to the same `LastRequest`, so that `ClientInfo.forget` can update the
        # time without a lookup.
        self._recent: dict[_Key, tuple[LastRequest, Principal | None]] = {}
        self._shares = SharedLimit(_RECENT_MAX)  # Divides `_recent` among the tenants.

        # The needs of each identity's HTTP requests. An entry lasts while a principal refers to it,
        # such as the principal of an open request or one in `_recent`.
        self._http_needs: WeakValueDictionary[str, Needs] = WeakValueDictionary()

        self.dns = DnsNeeds(node)
        self._expired_ns = clock()
        node.on_second.append(self._expire)

    def http_needs_of(self, identity: str) -> Needs:
        """Return the one ``Needs`` object that all HTTP requests of an identity share."""
        needs = self._http_needs.get(identity)
        if needs is None:
            needs = Needs()
            self._http_needs[identity] = needs
        return needs

    def remember(self, client: ClientDescription) -> None:
        """Record a request of a client that may disconnect until its next one."""
        principal = client.principal
        recent = self._recent
        token_hash = b"" if principal is None else principal.sha256
        name = identity_name(principal)
        key = name, client.address, client.protocol, client.insecure_reason, token_hash

        known = recent.get(key)
        if known is not None:
            last, _ = known
        else:
            if principal is not None:
                self._drop_older_tokens(key, principal)
            if not self._shares.take(name):
                return  # The client stays unlisted, because its share of the entries is used up.
            last = LastRequest()

        last.at_ns = self.clock()
        recent[key] = (last, principal)
        if principal is not None:
            principal.last_request = last

    def _drop_older_tokens(self, key: _Key, principal: Principal) -> None:
        """Forget a client's older tokens, because its use of a newer one shows that it switched."""
        name, address, protocol, reason, token_hash = key
        for older in principal.identity.credentials:  # The oldest token comes first.
            if older.sha256 == token_hash:
                break
            # The tokens that were obtained for single machines (their holders) are valid side by
            # side, so a newer token does not replace them.
            if not older.holder:
                self._drop((name, address, protocol, reason, older.sha256))

    def _drop(self, key: _Key) -> None:
        known = self._recent.pop(key, None)
        if known is not None:
            last, _ = known
            # Principals still refer to this object. The 0 tells them that the entry is gone.
            last.at_ns = 0
            identity, *_ = key
            self._shares.add(identity, -1)

    def connected_ids(self, identities: Container[str]) -> list[str]:
        """Return the ids of the connected native clients that have one of the identities."""
        ids: list[str] = []
        for client in self._present:
            principal = client.principal
            if client.client_id and principal and principal.identity.name in identities:
                ids.append(client.client_id)
        return ids

    def sessions(self) -> set[str]:
        """Return the names of the sessions of the connected clients and the recent ones."""
        since_ns = self.clock() - RECENT_S * 1_000_000_000
        principals = [client.principal for client in self._present]
        for last, principal in self._recent.values():
            if last.at_ns > since_ns:
                principals.append(principal)
        return {principal.session for principal in principals if principal}

    def select(self, is_wanted: Callable[[Principal | None, str, str], object]) -> list[SeenClient]:
        """Return the connected and the polling clients that pass a filter.

        ``is_wanted`` receives a client's principal, insecure reason and fingerprint.
        """
        since_ns = self.clock() - RECENT_S * 1_000_000_000
        selected: list[SeenClient] = []
        for client in self._present:
            principal = client.principal
            reason = client.insecure_reason
            if not is_wanted(principal, reason, client.fingerprint):
                continue
            is_closing = client.transport is not None and client.transport.is_closing()
            if (principal or reason) and not is_closing:
                seen = _seen(principal, client.address, client.protocol, reason, client.fingerprint)
                selected.append(seen)

        for key, (last, principal) in self._recent.items():
            _, address, protocol, reason, _ = key
            if last.at_ns > since_ns and is_wanted(principal, reason, ""):
                selected.append(_seen(principal, address, protocol, reason, ""))
        return selected

    def of_dns(self) -> Iterator[SeenClient]:
        """Yield one client for all recent DNS queries, if there were any."""
        self.dns.collect()
        if self.dns.needs.all():
            yield SeenClient(DNS, b"", "any address", DNS, needs=self.dns.needs)

    def is_unsecured(self, client: SeenClient) -> bool:
        """Return True if a client lacks the token or the TLS that enforced mode requires of it."""
        # A local client needs no token if the identity ``LOCAL`` exists.
        if client.insecure_reason == NO_TOKEN and is_loopback(client.address):
            return LOCAL not in self._node.catalog.identities.by_name
        return bool(client.insecure_reason)

    def describe(self, client: SeenClient) -> str:
        """Return a clause such as "pay at 10.0.0.7 connects to node-a over http without TLS"."""
        return (
            f"{client.identity} at {client.address} connects to {self._node.name} over "
            f"{client.protocol} {client.insecure_reason}"
        ).rstrip()

    def _expire(self) -> None:
        """Forget the polling clients and the needs that have not been seen recently."""
        now_ns = self.clock()
        if now_ns - self._expired_ns < _EXPIRE_EVERY_NS:
            return

        self._expired_ns = now_ns
        since_ns = now_ns - RECENT_S * 1_000_000_000
        expired = [key for key, (last, _) in self._recent.items() if last.at_ns <= since_ns]
        for key in expired:
            self._drop(key)

        self.dns.collect()
        self.dns.needs.expire(now_ns, since_ns)

        if self._http_needs:
            self._expire_http_needs(now_ns)

    def _expire_http_needs(self, now_ns: int) -> None:
        with_open_request = {
            client.principal.needs
            for client in self._present
            if client.protocol == HTTP and client.principal
        }
        for needs in self._http_needs.values():
            kept_s = _BLOCKING_S if needs in with_open_request else RECENT_S
            needs.expire(now_ns, now_ns - kept_s * 1_000_000_000)


def _seen(
    principal: Principal | None, address: str, protocol: str, reason: str, fingerprint: str
) -> SeenClient:
    if principal is None:
        return SeenClient(ANYONE, b"", address, protocol, reason, fingerprint)
    name = principal.identity.name
    token_hash = principal.sha256
    return SeenClient(name, token_hash, address, protocol, reason, fingerprint, principal.needs)


def first_lines(lines: Iterable[str]) -> list[str]:
    """Return the distinct lines in sorted order, cut off with "and N more" if there are many."""
    distinct = sorted(set(lines))
    more = len(distinct) - _SHOWN_MAX
    return distinct if more <= 0 else [*distinct[:_SHOWN_MAX], f"and {more} more"]


class Departures:
    """The lookups of the native clients that have disconnected from one node most recently.

    A client that has moved to another node has recorded nothing there yet, so the check of a change
    to permissions also considers what it has looked up on its previous connection.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

        # The clients by tenant and then by client id, oldest first.
        self.by_tenant: dict[str, dict[str, SeenClient]] = {}

    def add(self, client: ClientDescription) -> None:
        """Keep a native client's lookups, because its next connection starts without any."""
        principal = client.principal
        if principal is None:
            return

        names = [name for name in principal.needs.resolved if self._node.catalog.service(name)]
        if not names:
            return

        if sum(map(len, self.by_tenant.values())) >= _DEPARTED_MAX:
            self._forget_one()

        needs = Needs()
        needs.resolved = dict.fromkeys(names)
        of_tenant = self.by_tenant.setdefault(tenant_of(principal.identity.name), {})
        of_tenant[client.client_id] = SeenClient(
            principal.identity.name, b"", client.address, client.protocol, needs=needs
        )

    def _forget_one(self) -> None:
        """Remove the oldest entry of the largest tenant, so that no tenant can hide the others."""
        largest = max(self.by_tenant.values(), key=len)
        oldest = largest.pop(next(iter(largest)))
        if not largest:
            del self.by_tenant[tenant_of(oldest.identity)]
