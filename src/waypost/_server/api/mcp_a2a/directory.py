"""Track which MCP servers and A2A agents are running and which have been removed.

The directory does no background work. Each request first replays the new part of the history to
find out when entries appeared and disappeared, even before this node started. It then compares the
relevant services with the catalog, so a response is never older than the catalog.

An entry is listed while at least one replica is pickable and passes its MCP or A2A health check.

For a client with a default namespace, lists have only that namespace. Such a client finds another
service only by a name that includes the service's namespace.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Final

from waypost._protocol.health_checks import protocol_of
from waypost._protocol.mcp_a2a.descriptions import DescriptionKind, read_description
from waypost._protocol.mcp_a2a.keys import FIRST_KEYS
from waypost._protocol.routing.offers import serving
from waypost._server.api.mcp_a2a.listings import ListedReplica, Listing, ListingKey, descriptions_of
from waypost._server.catalog.permissions import mcp_alias
from waypost._server.catalog.rows import pack
from waypost._server.catalog.tables.services import key_of
from waypost._server.indexes import discard_from
from waypost._server.registry.namespaces import is_listed
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost.model import Change, Record, Revision, ServiceName, is_pickable, namespace_of

DELETED_MAX: Final = 2_048
"""The maximum number of removed entries to retain.

Clients that sync incrementally need these entries to detect removals. The limit prevents many
short-lived server versions from exhausting memory.
"""
_MARKERS: Final = [pack(key) for key in FIRST_KEYS]

Shows = Callable[[ServiceName], bool]


class Directory:
    """The listings of all MCP servers and A2A agents, as seen by one node."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._by_name: dict[tuple[DescriptionKind, str], dict[ListingKey, Listing]] = {}
        self._by_service: dict[ServiceName, dict[ListingKey, Listing]] = {}
        self._deleted: dict[ListingKey, None] = {}
        self._compared: dict[ServiceName, tuple[Revision | None, Revision | None]] = {}
        """The instance and check revisions of each service when ``_compare`` last processed it."""
        self._revision: Revision = 0
        self._requested_ms = 0
        self._reading = asyncio.Lock()
        reads.on_removal(self._by_service, self._compare)

    async def all(self, shows: Shows, namespace: str, start: str) -> AsyncIterator[list[Listing]]:
        """Yield the listings of each MCP server in order of name, beginning at ``start``."""
        await self.catch_up()
        names = sorted(each for each in self._by_name if each >= ("mcp", start))
        async for name in cooperatively(names):
            versions = self.versions(*name, shows, namespace)
            if found := [each for each in versions if is_listed(each.key.service, namespace)]:
                yield found

    def versions(
        self, protocol: DescriptionKind, name: str, shows: Shows, namespace: str
    ) -> list[Listing]:
        """Return the listings of the named MCP server or A2A agent.

        ``shows`` returns True for the services that the client may see. Listings of other services
        are omitted. Listings with a live replica come first, and each group is sorted from the
        highest version to the lowest.
        """
        for service in {key.service for key in self._by_name.get((protocol, name), ())}:
            self._compare(service)
        listings = self._by_name.get((protocol, name), {}).values()
        known = [
            each for each in listings if each.published_ms and self._is_permitted(each, namespace)
        ]
        running = {each.key.service for each in known if each.replicas}
        if len(running) > 1 and self._reads.catalog.mode != "open":
            # Only list the service that published the name first. Otherwise, another service could
            # hijack the traffic by registering a higher version under the same name.
            _, owner = min(
                (e.published_ms, e.key.service) for e in known if e.key.service in running
            )
            known = [each for each in known if each.key.service == owner]
        shown = [each for each in known if shows(each.key.service)]
        return sorted(shown, key=lambda each: (each.is_listed, each.rank()), reverse=True)

    def _is_permitted(self, listing: Listing, namespace: str) -> bool:
        """Return True if an MCP server's replicas may use its name in a client's namespace.

        The node that accepts a registration checks the name only if it can parse the description,
        and a later release may parse more descriptions, so the name is checked again here.
        """
        key, catalog = listing.key, self._reads.catalog
        if key.protocol != "mcp":
            return True
        alias = mcp_alias(key.service, key.name, namespace)
        if alias == key.service:  # A short name never falls back to a service without a namespace.
            return not namespace or bool(namespace_of(alias))
        # Without a description, the server is named after its service.
        records = [each.record for each in listing.replicas if "mcp-0" in each.record.instance.meta]
        return is_listed(key.service, namespace) and all(
            catalog.owner_may_register(record, alias) for record in records
        )

    async def catch_up(self) -> None:
        """Update the directory with the catalog changes made since the previous request."""
        async with self._reading:
            catalog, now_ms = self._reads.catalog, _now_ms()
            revision, has_gap = catalog.history.revision, self._revision < catalog.history.floor
            changed: set[ServiceName] = set()
            if revision != self._revision:
                async for found in cooperatively(
                    catalog.history.containing(_MARKERS, self._revision)
                ):
                    if found is not None:
                        # The change was timestamped by the leader, whose clock may be behind this
                        # node's clock. Never date a change earlier than the previous request, or a
                        # client that polls with updated_since could miss the change.
                        self._replay(found[1], max(found[0] or now_ms, self._requested_ms))
                        changed.add(found[1].record.instance.service)
            if has_gap:
                async for key in cooperatively(list(catalog.checks.instances)):
                    if any(protocol_of(each.check) for each in catalog.checks.own(key)):
                        changed.add(key[0])
            async for service in cooperatively(changed):
                self._compare(service)
            self._revision, self._requested_ms = revision, now_ms

    def _replay(self, change: Change, at_ms: int) -> None:
        record, instance = change.record, change.record.instance
        self._compared.pop(instance.service, None)
        for key, text in descriptions_of(instance):
            is_new = key not in self._by_service.get(key.service, ())
            listing = self._listing(key, text)
            if is_new and change.kind != "up" and self._reads.catalog.history.floor:
                # The original registration is no longer in the history, so use the time of this
                # change as the publication time.
                listing.published_ms = listing.updated_ms = at_ms
            if change.kind == "down" or not is_pickable(record):
                listing.alive.discard(instance.id)
                listing.note(listing.text, at_ms)
            # Ignore the initial registration ("up"). A new instance is not live yet, because its
            # checks start as critical.
            elif record.health == "passing" and change.kind != "up":
                listing.alive.add(instance.id)
                listing.note(text, at_ms)
            if self._reads.catalog.service(instance.service) is None:
                self._retire(key)

    def _compare(self, service: ServiceName) -> None:
        catalog = self._reads.catalog
        revisions = catalog.service_revision(service), catalog.checks.revision_of(service)
        if self._compared.get(service) == revisions:
            return
        found = {key: list[tuple[Record, str]]() for key in self._by_service.get(service, ())}
        for record in sorted(catalog.records(service), key=lambda one: one.instance.incarnation):
            for key, text in descriptions_of(record.instance):
                self._listing(key, text)
                found.setdefault(key, []).append((record, text))
        for key, described in found.items():
            self._fill(self._by_service[service][key], described)
            self._compared[service] = revisions
        for key, described in found.items():
            if not described and (listing := self._by_service.get(service, {}).get(key)):
                # Clients never saw an unpublished entry, so its removal need not be reported.
                (self._retire if listing.published_ms else self._discard)(key)

    def _fill(self, listing: Listing, described: list[tuple[Record, str]]) -> None:
        rule = self._reads.catalog.routing(listing.key.service)
        usable = {each.instance.id for each in serving((each for each, _ in described), rule)}
        listing.alive, listing.replicas, listing.live = set(), [], []
        protocol, latest = listing.key.protocol, listing.text
        for record, text in described:
            states = self._reads.catalog.checks.own(key_of(record))
            state = next((each for each in states if protocol_of(each.check) == protocol), None)
            # Skip checks that use the DELETE method. They pass on any HTTP response, so they don't
            # prove that the server works.
            if state is None or state.check.method == "DELETE":
                continue
            replica = ListedReplica(record, state.check, read_description(protocol, text))
            listing.replicas.append(replica)
            if state.status == "passing" and record.instance.id in usable:
                listing.alive.add(record.instance.id)
                listing.live.append(replica)
                latest = text
        listing.note(latest, _now_ms())

    def _listing(self, key: ListingKey, text: str) -> Listing:
        self._deleted.pop(key, None)
        of_service = self._by_service.setdefault(key.service, {})
        if key not in of_service:
            of_service[key] = self._by_name.setdefault(key[:2], {})[key] = Listing(key, text)
        return of_service[key]

    def _retire(self, key: ListingKey) -> None:
        """Mark an entry as removed.

        If more than ``DELETED_MAX`` removed entries are retained, discard the oldest one.
        """
        self._deleted[key] = None
        if len(self._deleted) > DELETED_MAX:
            self._discard(next(iter(self._deleted)))

    def _discard(self, key: ListingKey) -> None:
        self._deleted.pop(key, None)
        discard_from(self._by_name, key[:2], key)
        del self._by_service[key.service][key]
        if not self._by_service[key.service]:
            del self._by_service[key.service]
            self._compared.pop(key.service, None)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
