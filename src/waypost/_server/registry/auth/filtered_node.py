"""A node as the verbs find it that one caller asks: they read nothing that he may not see.

What he may write is decided where it is written, by ``callers``.
"""

from typing import Any, cast

from waypost._protocol.wire import ServiceSummary
from waypost._server.catalog.rows import Records
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.filtered_catalog import VisibleCatalog
from waypost._server.registry.auth.principals import Caller
from waypost._server.registry.node import Node
from waypost._server.registry.reads.response_cache import EncodedAnswers
from waypost._server.registry.reads.watches import ALL, Burst, Reader, Watcher, Watches
from waypost._server.registry.sites.merged_watches import MergedWatches
from waypost.model import Query, Record


class VisibleNode:
    """All that tells something of the registry stands here; the rest is the node's own."""

    def __init__(self, node: Node, caller: Caller) -> None:
        self._node = node
        self._caller = caller
        self._catalog = VisibleCatalog(node.catalog, caller.identity)
        self._seen: tuple[Catalog, int] = (node.catalog, node.catalog.revision)
        self._identity = caller.identity
        self.answers = _VisibleAnswers(self)
        self.watches = _VisibleWatches(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    @property
    def whole(self) -> Node:
        return self._node

    @property
    def catalog(self) -> VisibleCatalog:
        """What he may see of this node's state."""
        whole = self._node.catalog
        if self._seen != (whole, whole.revision) or self._identity is not self._caller.identity:
            self._identity = self._caller.identity
            self._catalog = VisibleCatalog(whole, self._caller.identity)
            self._seen = whole, whole.revision
        return self._catalog


class _VisibleAnswers:
    """The answers to queries, of the services that are shown."""

    def __init__(self, node: VisibleNode) -> None:
        self._node = node

    def _of(self, service: str) -> EncodedAnswers:
        self._node.catalog.require(service)
        return self._node.whole.answers

    def native(self, service: str) -> bytes:
        return self._of(service).native(service)

    def summary(self, service: str) -> ServiceSummary:
        return self._of(service).summary(service)

    def select(self, service: str, query: Query) -> tuple[bool, list[Record]]:
        return self._of(service).select(service, query)


class _VisibleWatches:
    """The watches, of the services that are shown."""

    def __init__(self, node: VisibleNode) -> None:
        self._node = node

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node.whole.watches, name)

    def _shows(self, name: str) -> bool:
        return self._node.catalog.shows(name)

    def begin(self, service: str, reader: Reader, since: int, **options: Any) -> Watcher:
        watches = cast("Watches | MergedWatches", self._node.whole.watches)
        if service != ALL:
            self._node.catalog.require(service)
        elif not self._node.catalog.shows(ALL):
            reader = _ReaderOfSome(reader, self._node)
        if isinstance(watches, MergedWatches):
            options["shows"] = self._shows
        return watches.begin(service, reader, since, **options)


class _ReaderOfSome:
    """Passes on what is told of services that are shown."""

    def __init__(self, reader: Reader, node: VisibleNode) -> None:
        self._reader = reader
        self._node = node
        self.send_bookmark = reader.send_bookmark

    @property
    def is_slow(self) -> bool:
        return self._reader.is_slow

    def send_snapshot(self, revision: int, records: Records) -> None:
        self._reader.send_snapshot(revision, records.only(self._node.catalog.shows))

    def send_burst(self, burst: Burst) -> None:
        shows = self._node.catalog.shows
        changes = [each for each in burst.changes if shows(each.record.instance.service)]
        if changes:  # or else a bookmark will tell
            self._reader.send_burst(Burst(burst.revision, changes))
