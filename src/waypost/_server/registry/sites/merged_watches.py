"""Watches by name that follow a service to other sites and back.

A change at another site has no revision in this site's log.  So while a name stands for anything
but this site's own instances, each change is sent as a snapshot with the present revision, which
every client compares with what it knew.  A snapshot replaces the change that removes the last
instance here, so a consumer is never without instances in between.

A watch of all services shows this site alone.  Sites watch each other that way, which is why
nothing is passed on to a third one.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from time import thread_time
from typing import Final

from waypost._server.catalog.rows import Records
from waypost._server.registry.reads.watches import ALL, ChangeBatch, Reader, Watcher, WatchOptions
from waypost._server.registry.sites.lookup import Lookups
from waypost.model import ServiceName, resolvable

RETRY_S: Final = 0.05
"""How often a reader that could not take its snapshot is looked at again."""
REST: Final = 4
"""A round of snapshots is followed by a rest so many times as long."""


class MergedWatches:
    """Adds the instances of other sites to the watches of this site."""

    def __init__(self, revision: Callable[[], int], lookups: Lookups) -> None:
        self._revision = revision
        self._lookups = lookups
        self._by_name: dict[ServiceName, set[_MergingReader]] = {}
        self._outdated: set[_MergingReader] = set()
        self._round: asyncio.Handle | None = None
        self._rests_until = 0.0

    def begin(
        self,
        service: str,
        reader: Reader,
        options: WatchOptions,
        begin_here: Callable[[Reader], Watcher],
    ) -> Watcher:
        """Start a watch. ``begin_here`` starts the underlying watch of this site."""
        names = options.only if service == ALL else [service]
        if not names:
            return begin_here(reader)
        merging = _MergingReader(reader, names, self._lookups, options.shows)
        merging.holds_other_sites = options.holds_other_sites
        merging.watcher = begin_here(merging)
        for name in names:
            self._by_name.setdefault(name, set()).add(merging)
        if merging.is_resuming:
            self._outdated.add(merging)
            self._plan_round()
        return merging.watcher

    def forget(self, watcher: Watcher) -> None:
        """Stop following other sites for a watch that has ended."""
        if isinstance(reader := watcher.reader, _MergingReader):
            self._outdated.discard(reader)
            for name in self._by_name.keys() & reader.names:
                self._by_name[name].discard(reader)
                if not self._by_name[name]:
                    del self._by_name[name]

    def changed(self, names: Iterable[ServiceName]) -> None:
        """What these names stand for may have changed."""
        for name in names:
            if name in self._by_name:
                self._outdated |= self._by_name[name]
                self._plan_round()

    def look_at_all(self) -> None:
        self.changed(self._by_name)

    def _plan_round(self) -> None:
        if self._round is None:
            self._round = asyncio.get_running_loop().call_at(self._rests_until, self._send_round)

    def _send_round(self) -> None:
        self._round, began_s = None, thread_time()
        revision = self._revision()
        self._outdated -= {each for each in list(self._outdated) if each.bring_up(revision)}
        rest_s = max(REST * (thread_time() - began_s), RETRY_S if self._outdated else 0)
        self._rests_until = asyncio.get_running_loop().time() + rest_s
        if self._outdated:
            self._plan_round()


class _MergingReader:
    """Stands between a watch of this site and its reader."""

    def __init__(
        self,
        reader: Reader,
        names: Collection[ServiceName],
        lookups: Lookups,
        shows: Callable[[ServiceName], bool],
    ) -> None:
        self._reader = reader
        self.names = names
        self._lookups = lookups
        self._shows = shows
        self.watcher: Watcher
        self.send_bookmark = reader.send_bookmark
        self.is_resuming = True
        """Whether it has had no snapshot yet.  Its revision says nothing of other sites."""
        self.holds_other_sites = False
        """Whether its client has said that it has instances of other sites."""
        self._sent: dict[ServiceName, int] = {}
        """The result of ``_versions`` at its latest snapshot."""

    @property
    def is_slow(self) -> bool:
        return self._reader.is_slow

    def send_snapshot(self, revision: int, records: Records | None = None) -> None:  # noqa: ARG002
        if self.is_resuming and self.holds_other_sites and self._may_know_more():
            self._reader.send_bookmark(revision)
            return
        self.is_resuming, self._sent = False, self._versions()
        shown = filter(self._shows, sorted(self.names))
        found = {name: self._lookups.find(name).instances for name in shown}
        rows = {name: list(each.rows.values()) for name, each in found.items() if each}
        self._reader.send_snapshot(revision, Records(rows))

    def send_changes(self, batch: ChangeBatch) -> None:
        if self._versions() != self._sent:
            self.send_snapshot(batch.revision)
        elif len(self.names) > 1 or not self._sent:  # a watch of several is filtered further on
            self._reader.send_changes(batch)

    def bring_up(self, revision: int) -> bool:
        """Send a snapshot if one is needed; False if that has to wait."""
        if not self.is_resuming and self._versions() == self._sent:
            return True
        if self.is_slow or self.watcher.is_lagging or self.watcher.sent > revision:
            return False
        self.watcher.sent = revision
        self.send_snapshot(revision)
        return True

    def _versions(self) -> dict[ServiceName, int]:
        """The versions of the names for which this site's changes are not the whole story."""
        found = {name: self._lookups.find(name) for name in self.names}
        return {
            name: each.version if each.instances and self._shows(name) else -1
            for name, each in found.items()
            if not each.is_plain or not self._shows(name)
        }

    def _may_know_more(self) -> bool:
        """Whether this node began during a cut, and has nothing better than its reader may have."""
        if all(site.cluster for site in self._lookups.sites.values()):
            return False
        found = (self._lookups.find(name).instances for name in self.names)
        return not any(each and resolvable(each.values()) for each in found)
