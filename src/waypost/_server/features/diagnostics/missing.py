"""Find the services that have no instances, although they should have some.

A service should have instances if its last one has crashed, if the configuration declares it, or if
clients call it. The catalog knows the first two. Calls are only known to the node whose clients
watch or look up the name, so each node regularly sends these names to its peers. They need not be
stored, because the clients call again after a node has restarted.

A client can call any name that its grants cover, so each tenant can add only a few names.

A worker or a job (``program_kind``) is a declared program that is not a service, so it is never
missing.
"""

from collections import Counter
from typing import Final

import msgspec

from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.native.diagnostics import MissingCause
from waypost._server.catalog.configuration.applications import is_paused
from waypost._server.catalog.instances.crashes import CRASH_MS
from waypost._server.catalog.state import Crash
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import tenant_of
from waypost.errors import Invalid
from waypost.model import ServiceName, validate_service

# The number of missing services that a tenant can add on each node. It may have invented them.
CALLED_PER_TENANT_MAX: Final = 10

# How long a service must be watched or looked up. A consumer may start before its provider.
WANTED_S: Final = 3.0
# How long a peer's names last unless it repeats them, which allows for a busy peer.
_RELAYED_S: Final = 5.0

_Call = tuple[ServiceName, str]  # A missing service, and the account of a client that calls it.
_decode_relayed: Final = msgspec.msgpack.Decoder(tuple[str, list[_Call]]).decode


class MissingServices:
    """The services that are down without having an instance."""

    def __init__(self, node: Node, view: ReadView, traffic: Traffic) -> None:
        self._node = node
        self._view = view
        self._traffic = traffic
        # The time since which each watched service has had no instance.
        self._watched_s: dict[ServiceName, float] = {}
        self._own: list[_Call] = []  # The calls of this node's clients at the latest update.
        # The calls that each peer has sent and the time of their arrival, by node name.
        self._relayed: dict[str, tuple[list[_Call], float]] = {}
        # The missing services that clients call, each with the account of one client.
        self.called: dict[ServiceName, str] = {}
        self._channel: Channel

    def attach(self) -> None:
        self._channel = self._node.peers.channel("missing services", self._take_relayed)

    def causes(self) -> dict[ServiceName, MissingCause]:
        """Return the missing services, each with the reason why it is expected."""
        catalog = self._node.catalog
        declared = catalog.declarations.services.keys() - catalog.services.by_name.keys()
        names = [*sorted(declared), *catalog.crashes, *self.called]

        causes = dict[ServiceName, MissingCause]()
        for name in names:
            cause = self.cause_of(name)
            if cause is not None:
                causes[name] = cause
        return causes

    def cause_of(self, name: ServiceName) -> MissingCause | None:
        """Return the reason why a service is expected, or None if it is not missing."""
        catalog = self._node.catalog
        if name in catalog.services.by_name or catalog.declarations.program_kind(name):
            return None
        if is_paused(catalog, "services", name):
            return None
        if self.crash_of(name):
            return "crashed"

        declared = catalog.declarations.services.get(name)
        if declared is not None:
            return "declared" if declared.min_instances else None
        return "called" if name in self.called else None

    def crash_of(self, name: ServiceName) -> Crash | None:
        """Return the crash of a service's last instance, unless it has been repaired."""
        node = self._node
        crash = node.catalog.crashes.get(name)
        # Check the age here, because the catalog drops an old crash only at its next write.
        if crash is None or node.writes.cluster_ms(node.clock()) >= crash.at_ms + CRASH_MS:
            return None
        return crash

    def caller_of(self, name: ServiceName) -> str:
        """Return an identity that calls an undeclared service without instances, or ""."""
        if name not in self.called:
            return ""
        return self.called[name] or ANYONE

    def has_instances(self, name: ServiceName) -> bool:
        """Return True if a lookup of a name finds instances, at this site or another."""
        if name in self._node.catalog.services.by_name:
            return True
        return not self._view.is_local(name) and bool(self._view.locate(name).instances)

    def update(self) -> Steps[None]:
        """Find the missing services that clients call, and notify the peers."""
        now_s = self._node.clock() / 1e9
        consumers = self._node.observers.consumers

        # A call shows as a request that found no instance, as a watch, or as repeated lookups.
        calls = list(self._traffic.call_health.unrouted)
        calls += yield from self._watched(now_s)
        calls += consumers.repeated_lookups(self._node.catalog.services.by_name, WANTED_S)

        own = list[_Call]()
        counts = Counter[str]()
        for name, account in dict.fromkeys(calls):
            tenant = tenant_of(account)
            if counts[tenant] < CALLED_PER_TENANT_MAX and self._is_missing_if_called(name):
                own.append((name, account))
                counts[tenant] += 1
            yield

        had_calls = bool(self._own)
        self._own = own
        if had_calls or own:  # An empty list is sent once, to withdraw the earlier calls.
            self._channel.broadcast(msgspec.msgpack.encode((self._node.name, own)))

        self._merge_relayed(now_s)

    def _merge_relayed(self, now_s: float) -> None:
        """Combine this node's calls with those that its peers have recently sent."""
        calls = list(self._own)
        for sender, (relayed, at_s) in list(self._relayed.items()):
            if now_s - at_s < _RELAYED_S:
                calls += relayed
            else:
                del self._relayed[sender]

        # Sorting makes every node name the same caller.
        self.called = dict(sorted(calls))

    def _is_missing_if_called(self, name: ServiceName) -> bool:
        """Return True if a client's calls make an undeclared service missing."""
        catalog = self._node.catalog
        try:
            validate_service(name)  # This also rejects a name that selects another site.
        except Invalid:
            return False

        table = catalog.declarations
        is_declared = name in table.services or table.program_kind(name)
        return not (name == OWN_SERVICE or is_declared or self.has_instances(name))

    def _watched(self, now_s: float) -> Steps[list[_Call]]:
        """Return the watches of the services that have had no instance for ``WANTED_S``.

        Each account is listed once per service.
        """
        watches = self._node.observers.consumers.by_service
        calls = list[_Call]()
        before = self._watched_s
        self._watched_s = {}

        for name in watches.keys() - self._node.catalog.services.by_name.keys():
            since_s = before.get(name, now_s)
            self._watched_s[name] = since_s

            if now_s - since_s >= WANTED_S:
                accounts = set[str]()
                for consumer in list(watches.get(name, ())):
                    if consumer.account not in accounts:
                        accounts.add(consumer.account)
                        calls.append((name, consumer.account))
                        yield
            yield
        return calls

    async def _take_relayed(self, body: bytes) -> bytes:
        sender, calls = _decode_relayed(body)
        self._relayed[sender] = calls, self._node.clock() / 1e9
        return b""
