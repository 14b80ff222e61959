"""Deliver the changes of each service to its watchers, exactly once and in order.

A watcher inside this process, which is a cache or an index, receives each batch at once. The
watchers of clients receive it in a round of deliveries, which may take many iterations of the event
loop. Changes that occur during a round form the batch of the next round.

A watcher is in one of three states:

- Up to date: It receives each batch. Between rounds, it has been sent all changes up to the
  catalog's revision.
- Lagging: Rounds skip it, because its buffer was full, the catalog was replaced, or it has not
  finished catching up. The node queues nothing for it, and remembers only the last revision that
  was sent. When its buffer has room, it receives a snapshot, or the latest change of each instance
  from the history. A long replay is divided into steps, so that it does not block the event loop.
- Suspended: It may have missed a change because of an exception. It is also marked as lagging, and
  resumes with a snapshot.

A watcher that moves here from another node may be ahead of this node's catalog. It never receives
duplicate changes or an older state.
"""

from bisect import bisect
from collections import ChainMap
from collections.abc import Callable, Collection
from itertools import accumulate
from typing import Final, NamedTuple

from waypost._server.catalog.history import EntryChanges
from waypost._server.catalog.rows import Records
from waypost._server.catalog.state import Catalog
from waypost._server.indexes import discard_from
from waypost._server.registry.reads.drains import Drains
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Reader, Watcher, WatchOptions
from waypost._server.runtime.chunking import Steps, at_once
from waypost.model import Change, Revision, ServiceName

# The amount of history to send to a watcher in one step. This is about 1,000 changes, which the
# slowest API decodes and encodes in about 15 ms.
_REPLAYED_BYTES: Final = 128 << 10

# Up to this many missed changes are cheap to send, even if a snapshot would be shorter.
_FEW_CHANGES: Final = 64


class Watches:
    def __init__(
        self,
        catalog: Catalog,
        run: Callable[[Steps[None]], None] = at_once,
        crashed: Callable[[str, Exception], None] | None = None,
    ) -> None:
        """Create an empty set of watches. ``run`` executes rounds, like ``Scheduler.run``."""
        self._catalog = catalog
        self._run = run
        self._crashed = crashed  # Reports a reader's exception. If None, the exception propagates.
        # The watchers whose state is unknown after an exception. They lag until `repair`.
        self._suspended: dict[Watcher, None] = {}
        # The watchers of clients by service name or `ALL`. The inner dicts are ordered sets.
        self._by_service: dict[str, dict[Watcher, None]] = {}

        # The internal watchers by service name or `ALL`.
        self._internal: dict[str, dict[Watcher, None]] = {}

        # The batches that have not been sent yet, for each service with a round in progress.
        self._next_round: dict[str, list[ChangeBatch]] = {}
        self.drains = Drains(self._by_service, run)

        # The number of times that changes were coalesced because a watcher was too slow.
        self.coalesced = 0

    def __len__(self) -> int:
        return sum(map(len, (*self._by_service.values(), *self._internal.values())))

    def begin(self, service: str, reader: Reader, since: int, options: WatchOptions) -> Watcher:
        """Start a watch, bring its reader up to date, and then send the reader each change.

        ``since`` is the revision that the client already has, or 0 if it has none.
        """
        watcher = Watcher(
            service,
            reader,
            confirms=options.confirms,
            send_request=options.send_request,
            sees_by=options.sees_by,
            only=options.only,
            is_internal=options.is_internal,
        )

        by_service = self._internal if watcher.is_internal else self._by_service
        by_service.setdefault(service, {})[watcher] = None

        if since > self._catalog.revision and options.may_be_ahead:
            # The client comes from a node that is ahead of this one, and has missed nothing.
            watcher.sent = since
            reader.send_bookmark(since)
        elif 0 < since <= self._catalog.revision:
            watcher.sent = since
            # A client that can be asked may have received the revision without applying it yet.
            watcher.seen = 0 if options.send_request else since
            self._send_missed(watcher)
        else:
            # The client has no revision, or one that is newer than this node's. A newer revision
            # means that the registry was restored from a backup, or that the client last used a
            # different registry.
            self._send_snapshot(watcher)

        # Until it has applied its first event, a new watcher may use instances from its cache.
        if options.send_request is not None and self.drains.pending:
            self.drains.add_watcher(watcher)
        return watcher

    def end(self, watcher: Watcher) -> None:
        """Stop a watch. Calling this again has no effect."""
        self._suspended.pop(watcher, None)
        by_service = self._internal if watcher.is_internal else self._by_service
        watcher.is_active = False
        discard_from(by_service, watcher.service, watcher)

        # The client of a dropped or lagging watcher may still call a draining instance, so drains
        # continue to count that watcher as unconfirmed.
        if not (watcher.is_dropped or watcher.is_lagging):
            self.drains.remove_watcher(watcher)

    # Sending new changes

    def publish(self, entry: EntryChanges, rerouted: Collection[ServiceName] = ()) -> None:
        """Send a log entry's changes to their watchers. Unwatched changes are not decoded.

        ``rerouted`` names the services whose routing rules or call settings may have changed.
        """
        clients = self._by_service
        internal = self._internal
        if not clients and not internal:
            return

        is_all_watched = ALL in clients or ALL in internal
        watched_names = ChainMap(clients, internal) if internal else clients
        unpacked = entry.unpacked(None if is_all_watched else watched_names)

        # Group the changes by the name under which they are watched: their service, and ``ALL``.
        by_name: dict[str, list[Change]] = {service: [] for service in rerouted}
        for change in unpacked:
            by_name.setdefault(change.record.instance.service, []).append(change)
        if unpacked or rerouted:
            by_name[ALL] = unpacked

        batches: dict[str, ChangeBatch] = {}
        for service, changes in by_name.items():
            if service in watched_names:
                own_rerouted = _covered_by_watch(rerouted, service)
                batches[service] = ChangeBatch(entry.revision, changes, own_rerouted)

        for service, batch in batches.items():
            for watcher in list(internal.get(service, ())):
                self._send(watcher, batch, batch.revision)

        for service, batch in batches.items():
            # A round in progress picks up the batch when it ends. Otherwise, start a round.
            if service in self._next_round:
                self._next_round[service].append(batch)
            elif service in clients:
                self._next_round[service] = [batch]
                self._run(self._send_rounds(service))

    def _send_rounds(self, service: str) -> Steps[None]:
        """Send a service's pending batches to its watchers until none are left."""
        try:
            while batches := self._next_round[service]:
                self._next_round[service] = []
                changes = [change for queued in batches for change in queued.changes]
                rerouted = {name for queued in batches for name in queued.rerouted}
                batch = ChangeBatch(batches[-1].revision, changes, rerouted)
                first = batches[0].revision

                for watcher in list(self._by_service.get(service, ())):
                    yield
                    if watcher.is_active:
                        self._send(watcher, batch, first)
        finally:
            del self._next_round[service]

    def _send(self, watcher: Watcher, batch: ChangeBatch, first: int) -> None:
        """Send a batch that covers the revisions from ``first`` to ``batch.revision``."""
        if watcher.is_lagging or watcher.reader.is_slow:
            watcher.is_lagging = True
            return

        try:
            if watcher.sent < first:
                watcher.deliver(batch)
            elif watcher.sent < batch.revision:  # The watcher already has a part of the batch.
                self._send_missed(watcher)
        except Exception as error:  # noqa: BLE001 - the other watchers must continue
            self._suspend(watcher, error)
            return

        if self.drains.pending:
            self.drains.after_delivery(watcher)

    # Bookmarks, which tell a watcher that nothing has changed

    def bookmark(self) -> None:
        """Send the current revision to all up-to-date watchers, as a point to resume from later."""
        for watchers in self._internal.values():
            for watcher in watchers:
                self._send_bookmark(watcher)
        self._run(self._bookmarks())

    def _bookmarks(self) -> Steps[None]:
        for service in list(self._by_service):
            for watcher in list(self._by_service.get(service, ())):
                yield
                if watcher.is_active and service not in self._next_round:
                    self._send_bookmark(watcher)

    def _send_bookmark(self, watcher: Watcher) -> None:
        if not watcher.is_lagging and not watcher.reader.is_slow:
            watcher.sent = max(watcher.sent, self._catalog.revision)
            try:
                watcher.reader.send_bookmark(watcher.sent)
            except Exception as error:  # noqa: BLE001 - the other watchers must continue
                self._suspend(watcher, error)
            if self.drains.pending:
                self.drains.after_delivery(watcher)

    # Recovering from exceptions

    def _suspend(self, watcher: Watcher, error: Exception) -> None:
        """Report a reader's exception, and pause its watch until ``repair`` unless it has ended."""
        if self._crashed is None:
            raise error

        self._crashed(f"watcher {type(watcher.reader).__name__}", error)
        if watcher.is_active:
            watcher.is_lagging = True
            self._suspended[watcher] = None

    def suspend_all(self) -> None:
        """Pause all watchers until ``repair``, because they may have missed a change."""
        for watcher in _all_watchers(self._internal) + _all_watchers(self._by_service):
            watcher.is_lagging = True
            self._suspended[watcher] = None

    def repair(self) -> None:
        """Send a snapshot to each suspended watcher."""
        self._run(self._repairs())

    def _repairs(self) -> Steps[None]:
        for watcher in list(self._suspended):
            yield
            if watcher in self._suspended and not watcher.reader.is_slow:
                self._resume(watcher)

    # Sending missed changes

    def catch_up(self, watcher: Watcher) -> None:
        """Send a lagging watcher the changes that it missed while its buffer was full."""
        if watcher.is_lagging:
            self.coalesced += 1
            self._resume(watcher)

    def _resume(self, watcher: Watcher) -> None:
        """End a watcher's lag by sending what it has missed, or a snapshot if it was suspended."""
        watcher.is_lagging = False
        try:
            if watcher in self._suspended and watcher.sent <= self._catalog.revision:
                del self._suspended[watcher]
                self._send_snapshot(watcher)
            else:
                self._send_missed(watcher)
        except Exception as error:  # noqa: BLE001 - the other watchers must continue
            self._suspend(watcher, error)
            return

        if self.drains.pending:
            self.drains.after_delivery(watcher)

    def replace(self, catalog: Catalog) -> None:
        """Switch to a new catalog and bring all watchers up to date."""
        self._catalog = catalog
        for watcher in _all_watchers(self._internal):
            self._send_missed(watcher)

        watchers = _all_watchers(self._by_service)
        for watcher in watchers:
            watcher.is_lagging = True
        self._run(self._resume_all(watchers))

    def _resume_all(self, watchers: list[Watcher]) -> Steps[None]:
        """Resume lagging watchers, except those with a full buffer, which wait for ``catch_up``."""
        for watcher in watchers:
            yield
            if watcher.is_active and watcher.is_lagging and not watcher.reader.is_slow:
                self._resume(watcher)

    def _send_missed(self, watcher: Watcher) -> None:
        """Send a watcher one step of the changes that it has missed, or a snapshot.

        If more steps are needed, the watcher stays lagging, and the scheduler calls this method
        again through ``_resume_all`` and ``_resume``.
        """
        if watcher.sent > self._catalog.revision:
            return  # The watcher comes from a node that is ahead of this one.

        step = next_replay_step(self._catalog, watcher)
        if step is None:
            self._send_snapshot(watcher)
            return

        service = watcher.service
        if step.changes or _covered_by_watch(step.rerouted, service):
            # The history omits some changes of rules. A watcher of one service is therefore
            # always told that its rules may have changed.
            maybe_rerouted = step.rerouted if service == ALL else (service,)
            watcher.deliver(ChangeBatch(step.until, step.changes, maybe_rerouted))
        else:
            watcher.sent = step.until
            watcher.reader.send_bookmark(step.until)

        if watcher.sent < self._catalog.revision:
            watcher.is_lagging = True
            self._run(self._resume_all([watcher]))

    def _send_snapshot(self, watcher: Watcher) -> None:
        watcher.sent = self._catalog.revision
        by_name = self._catalog.services.by_name
        # An empty ``only`` selects all services.
        only = watcher.only if watcher.service == ALL else [watcher.service]
        if only:
            by_name = {name: by_name[name] for name in only if name in by_name}
        records = Records(list(by_name), [service.rows for service in by_name.values()])
        watcher.reader.send_snapshot(watcher.sent, records)


def _all_watchers(by_service: dict[str, dict[Watcher, None]]) -> list[Watcher]:
    return [watcher for watchers in by_service.values() for watcher in watchers]


def _covered_by_watch(services: Collection[ServiceName], watched: str) -> Collection[ServiceName]:
    if watched == ALL:
        return services
    return (watched,) if watched in services else ()


class ReplayStep(NamedTuple):
    """The missed changes that a watcher is sent at one time."""

    until: Revision  # The last revision that the step covers.
    changes: list[Change]
    # All services, watched or not, whose rules have changed since the watcher's revision.
    rerouted: set[ServiceName]


def next_replay_step(catalog: Catalog, watcher: Watcher) -> ReplayStep | None:
    """Return the next changes to send to a watcher, or None if it should get a snapshot."""
    service = watcher.service
    until = catalog.revision

    blocks = catalog.history.blocks_after(watcher.sent, service)
    running_bytes = list(accumulate(block.size for block in blocks))
    needs_several_steps = bool(running_bytes) and running_bytes[-1] > _REPLAYED_BYTES
    if needs_several_steps:
        if watcher.is_internal or not watcher.is_active:
            return None  # Only the active watch of a client can wait between two steps.
        if sum(block.count for block in blocks) > _instance_count(catalog, service):
            return None  # A snapshot is shorter.
        last_block = blocks[bisect(running_bytes, _REPLAYED_BYTES)]
        until = last_block.revision

    changes = catalog.since(service, watcher.sent, until)
    rerouted = catalog.rule_history.services_after(watcher.sent)
    if changes is None or rerouted is None:
        return None  # A history does not reach back far enough.

    latest = _coalesced(changes)
    if len(latest) > _FEW_CHANGES and len(latest) > _instance_count(catalog, service):
        return None  # A snapshot is shorter.
    return ReplayStep(until, latest, rerouted)


def _instance_count(catalog: Catalog, service: str) -> int:
    if service == ALL:
        return catalog.services.instance_count
    return len(catalog.service(service) or ())


def _coalesced(changes: list[Change]) -> list[Change]:
    """Return the latest change of each instance, in chronological order."""
    latest: dict[tuple[str, str], Change] = {}
    for change in changes:
        instance = change.record.instance
        key = (instance.service, instance.id)
        latest.pop(key, None)
        latest[key] = change
    return list(latest.values())
