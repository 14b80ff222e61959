"""Keep watches up to date when a service fails over to remote sites and back.

A change at a remote site has no revision in the local log. While a name resolves to anything other
than the local instances, each change is therefore sent as a snapshot at the current revision, which
the client compares with its cache. The removal of the last local instance is also replaced by a
snapshot, so the consumer never sees an empty service in between.

A watch on all services includes only the local site. Sites use such watches to replicate each
other's instances, so instances are never passed on to a third site.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from time import thread_time
from typing import Final

from waypost._server.catalog.rows import Records
from waypost._server.indexes import discard_from
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Reader, Watcher, WatchOptions
from waypost._server.registry.sites.lookup import Lookups
from waypost._server.runtime.scheduler import scheduler
from waypost.model import ServiceName

# The delay before retrying a snapshot that could not be sent to a watcher. It is short, so that
# failover is not noticeably slower.
RETRY_S: Final = 0.05

# The pause after a batch of snapshots, as a multiple of the CPU time that the batch took. Sending
# snapshots thus uses at most a fifth of the CPU time.
PAUSE_FACTOR: Final = 4

# Replaces the lookup version of a name that has no instances or is hidden from the client.
_NO_INSTANCES: Final = -1


class MergedWatches:
    """Adds the instances of other sites to the watches of this site."""

    def __init__(self, revision: Callable[[], int], lookups: Lookups) -> None:
        self._revision = revision
        self._lookups = lookups
        self._by_name: dict[ServiceName, dict[_MergingReader, None]] = {}
        # The readers that may need a snapshot, which a delivery round sends.
        self._outdated: set[_MergingReader] = set()

        # The handle of the round that is scheduled or running, if any.
        self._round: asyncio.Handle | None = None

        # The event loop's time before which the next round does not start.
        self._paused_until = 0.0

    def begin(
        self,
        service: str,
        reader: Reader,
        options: WatchOptions,
        begin_here: Callable[[Reader], Watcher],
    ) -> Watcher:
        """Start a watch across sites. ``begin_here`` starts the watch on the local site."""
        names = options.only if service == ALL else [service]
        if not names:  # The watch covers all services, so it includes only the local site.
            return begin_here(reader)

        merging = _MergingReader(reader, names, self._lookups, options.shows, self._revision)
        merging.watcher = begin_here(merging)
        merging.has_begun = True
        for name in names:
            self._by_name.setdefault(name, {})[merging] = None

        # ``begin_here`` has already sent a snapshot to a new client, but perhaps not to a client
        # that resumes from a revision.
        if merging.awaits_first_snapshot:
            self._outdated.add(merging)
            self._plan_round()
        return merging.watcher

    def forget(self, watcher: Watcher) -> None:
        """Stop sending changes from remote sites to a watcher that has ended."""
        if isinstance(reader := watcher.reader, _MergingReader):
            self._outdated.discard(reader)
            for name in reader.names:
                discard_from(self._by_name, name, reader)

    def changed(self, names: Iterable[ServiceName]) -> None:
        """Schedule a snapshot for each watch on a service name whose instances may have changed."""
        for name in names:
            if name in self._by_name:
                self._outdated.update(self._by_name[name])
                self._plan_round()

    def _plan_round(self) -> None:
        if self._round is None:
            self._round = asyncio.get_running_loop().call_at(self._paused_until, self._send_round)

    def _send_round(self) -> None:
        scheduler().run(self._round_steps())

    def _round_steps(self) -> Iterator[None]:
        """Send the snapshots, and plan another round if some readers are still outdated."""
        cpu_s = 0.0
        for reader in list(self._outdated):
            yield
            began_s = thread_time()
            if reader in self._outdated and reader.send_snapshot_if_needed(self._revision()):
                self._outdated.discard(reader)
            cpu_s += thread_time() - began_s

        pause_s = max(PAUSE_FACTOR * cpu_s, RETRY_S if self._outdated else 0)
        self._round = None
        self._paused_until = asyncio.get_running_loop().time() + pause_s
        if self._outdated:
            self._plan_round()


class _MergingReader:
    """Wraps the reader of a local watch to add the instances of other sites.

    If a watched name is visible to the client and resolves to just the local instances
    (``Lookup.is_plain``), its changes are passed on as they are. For every other name, the reader
    remembers the version of its ``Lookup``, which changes whenever the name's instances may have
    changed. It sends a snapshot if those versions differ from the ones in the last snapshot.

    A snapshot also advances ``watcher.sent``, the revision up to which the client has all changes,
    so that the local watch does not send the changes in the snapshot again.
    """

    def __init__(
        self,
        reader: Reader,
        names: Collection[ServiceName],
        lookups: Lookups,
        shows: Callable[[ServiceName], bool],
        revision: Callable[[], int],
    ) -> None:
        self._revision = revision
        self._reader = reader
        self.names = names
        self._lookups = lookups
        self._shows = shows
        self.watcher: Watcher
        # True once `watcher` is set. Before that, `begin_here` already sends a snapshot or the
        # changes that a resuming client has missed. If there are many of them, it sends the first
        # batch, and the others follow.
        self.has_begun = False
        self.send_bookmark = reader.send_bookmark

        # True until the first snapshot is sent. A resuming client needs a snapshot, because its
        # revision reflects only changes at the local site.
        self.awaits_first_snapshot = True

        # The result of `_non_local_versions` when the last snapshot was sent.
        self._sent_versions: dict[ServiceName, int] = {}

    @property
    def is_slow(self) -> bool:
        return self._reader.is_slow

    def send_snapshot(self, revision: int, records: Records | None = None) -> None:  # noqa: ARG002
        """Send the instances that the names resolve to across sites, ignoring the local records."""
        self._sent_versions = self._non_local_versions()
        self.awaits_first_snapshot = False

        shown = filter(self._shows, self.names)
        services = {name: self._lookups.find(name).instances for name in shown}
        rows = {name: service.rows for name, service in services.items() if service}
        self._reader.send_snapshot(revision, Records(list(rows), list(rows.values())))

    def send_changes(self, batch: ChangeBatch) -> None:
        """Pass on a batch of local changes, or send a snapshot in its place."""
        if self._non_local_versions() != self._sent_versions:
            self._send_snapshot_instead(batch)
            return

        # If the only watched name is not local, the last snapshot is still current. If the watch
        # covers several names, the wrapped reader filters the changes.
        is_only_name_non_local = self._sent_versions and len(self.names) <= 1
        if not is_only_name_non_local:
            self._reader.send_changes(batch)

    def _send_snapshot_instead(self, batch: ChangeBatch) -> None:
        """Replace a batch with a snapshot, which may have a later revision than the batch."""
        revision = self._revision()
        is_batch_delayed = revision > batch.revision
        if is_batch_delayed and not self.has_begun:
            # There is no ``watcher`` to advance yet. A later batch of the missed changes will cause
            # the snapshot.
            return

        self.send_snapshot(revision)
        if is_batch_delayed:
            self.watcher.sent = revision  # The local watch has only advanced it to the batch.

    def send_snapshot_if_needed(self, revision: int) -> bool:
        """Send a snapshot if one is needed. Return False if it must be retried later."""
        if not self.awaits_first_snapshot and self._non_local_versions() == self._sent_versions:
            return True

        is_client_ahead = self.watcher.sent > revision  # It comes from a node with newer data.
        if self.is_slow or self.watcher.is_lagging or is_client_ahead:
            return False

        self.watcher.sent = revision
        self.send_snapshot(revision)
        return True

    def _non_local_versions(self) -> dict[ServiceName, int]:
        """Return the lookup version of each watched name that is not local."""
        versions: dict[ServiceName, int] = {}
        for name in self.names:
            lookup = self._lookups.find(name)
            if not self._shows(name):
                versions[name] = _NO_INSTANCES
            elif not lookup.is_plain:
                versions[name] = lookup.version if lookup.instances else _NO_INSTANCES
        return versions
