"""Deliver the changes of each service to its watchers, exactly once and in order.

The changes that one entry makes to a service form a ``ChangeBatch``, which each API encodes once
for all of its watchers. A watcher with a full buffer is skipped until the buffer drains. It then
receives the latest change of each instance that it missed, or a snapshot if that is shorter. The
server therefore stores one revision per watcher instead of a queue. A long history is sent in
several steps, each of which ends at the state of an earlier revision.

A drain waits until every watcher of the service has confirmed the drain's revision, including the
watchers that begin meanwhile. A native client confirms only on request, so that other changes cost
the node no read. The request follows the revision, so it waits while the watcher is lagging. A
watcher that is disconnected by the node or by a reset, or ends while lagging, has not confirmed.

A watcher that moves here from another node may be ahead of this node's catalog. It never receives
duplicate changes or an older state.

A batch is sent to the watchers of a service in a *round*, which may take many iterations of the
event loop (see ``scheduler``). Changes that occur during a round form the batch of the next round.

Invariant: Between rounds, a watcher that is not lagging has been sent all changes up to the
catalog's revision.

An *internal* watcher is a cache or an index in this process. It receives each batch at once,
without a round. A watcher is *lagging* while it is being skipped, and *suspended* if it may have
missed a change because of an exception. A suspended watcher also lags, and resumes with a snapshot.
A *bookmark* tells a watcher that nothing has changed up to a revision.
"""

import asyncio
from bisect import bisect
from collections import ChainMap
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import cached_property
from itertools import accumulate
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from waypost._server.catalog.history import EntryChanges
from waypost._server.catalog.rows import Records
from waypost._server.catalog.state import Catalog
from waypost._server.indexes import discard_from
from waypost._server.runtime.chunking import Steps, at_once
from waypost.model import Change, ServiceName

ALL: Final = ""
"""The service name that selects all services in a watch."""
_REPLAYED_BYTES: Final = 128 << 10
"""The amount of history to send to a watcher in one step.

This is about 1,000 changes, which the slowest API decodes and encodes in about 15 ms.
"""


_FEW_CHANGES: Final = 64
"""Up to this many missed changes are cheap to send, even if a snapshot would be shorter."""


class ChangeBatch:
    """The changes that one or more consecutive log entries made to the watched services."""

    def __init__(
        self, revision: int, changes: list[Change], rerouted: Collection[ServiceName] = ()
    ) -> None:
        self.revision = revision
        self.changes = changes
        """The changes to instances. The list is empty if only routing rules changed."""
        self.rerouted = rerouted
        """The services whose rules or call settings may have changed in the catalog."""
        self.encoded: dict[str, Any] = {}
        """The encodings of the batch by API, which each API stores for its other watchers."""

    @cached_property
    def anonymous(self) -> "ChangeBatch":
        """A copy of the batch in which the author (``by``) of each change is removed."""
        changes = [replace(change, by="") if change.by else change for change in self.changes]
        return ChangeBatch(self.revision, changes, self.rerouted)


class Reader(Protocol):
    """The receiver of a watch's events, implemented by each API."""

    @property
    def is_slow(self) -> bool:
        """True if the reader's buffer is full. Delivery pauses until ``catch_up`` is called."""
        ...

    def send_snapshot(self, revision: int, records: Records) -> None:
        """Send all instances as of ``revision``."""
        ...

    def send_changes(self, batch: ChangeBatch) -> None:
        """Send the changes up to and including ``batch.revision``."""
        ...

    def send_bookmark(self, revision: int) -> None:
        """Notify the client that there are no further changes up to ``revision``."""
        ...


class WatchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a watch."""

    confirms: bool = False
    """Whether a drain waits for the client's confirmation, and not only for the delivery."""
    send_request: Callable[[int], None] | None = None
    """Asks the client to confirm a revision that was sent, if it confirms only on request."""
    may_be_ahead: bool = False
    """Whether the client may have obtained its start revision from another node of this cluster."""
    sees_by: bool = False
    """True if each change should include the identity that made it."""
    only: Collection[ServiceName] = ()
    """The services to include in snapshots when watching all services. Empty means no filter."""
    is_internal: bool = False
    """Whether the reader is a cache or an index, which must receive each change without delay."""
    holds_other_sites: bool = False
    """Whether the client's cache contains instances from remote sites."""
    shows: Callable[[ServiceName], bool] = lambda _: True
    """A predicate that returns True if the client may see a service.

    The predicate is evaluated for every change. A site-qualified name such as ``orders.b`` can
    later resolve to a different service, which the client may not be allowed to see.
    """


class Watcher:
    """The state of one watch, including the last revisions that were sent and acknowledged.

    Each delivery advances ``sent``. A drain raises ``awaited`` to its own revision. The node then
    asks the client to confirm what was sent, and records that in ``requested``. The client's
    response advances ``seen``.
    """

    __slots__ = (
        "awaited",
        "confirms",
        "is_active",
        "is_dropped",
        "is_lagging",
        "only",
        "reader",
        "requested",
        "seen",
        "sees_by",
        "send_request",
        "sent",
        "service",
    )

    def __init__(self, service: str, reader: Reader, *, confirms: bool, sees_by: bool) -> None:
        self.sees_by = sees_by
        """Whether the watcher may see the author of each change."""
        self.service = service
        self.only: Collection[str] = ()
        """The services to include in snapshots when watching all services. Empty means no filter.
        """
        self.reader = reader
        self.confirms = confirms
        """True if the watcher acknowledges the revisions that it has applied.

        Otherwise a revision is considered applied as soon as it has been sent.
        """
        self.send_request: Callable[[int], None] | None = None
        """Asks the client to confirm a revision, or None if the client cannot be asked."""
        self.sent = 0
        """The revision up to which the reader has been sent all changes."""
        self.awaited = 0
        """The highest revision for which a drain has waited."""
        self.requested = 0
        """The highest revision that the client was asked to confirm."""
        self.seen = 0
        """The highest confirmed revision. The client has usually applied later ones too."""
        self.is_lagging = False
        """Whether new batches are skipped until ``Watches`` brings the watcher up to date."""
        self.is_dropped = False
        """Whether the client has lost its connection, and may keep calling the same instances."""
        self.is_active = False
        """True for the watch of a client until it ends, and False for an internal watch."""

    def deliver(self, batch: ChangeBatch) -> None:
        """Send the part of a batch that the watcher may see."""
        self.sent = batch.revision
        if not self.sees_by:
            batch = batch.anonymous
        self.reader.send_changes(batch)

    def request_confirmation(self) -> None:
        """Ask the client to confirm the last revision that was sent, unless it has been asked."""
        if self.send_request is not None and self.requested < self.sent and not self.is_lagging:
            self.requested = self.sent
            self.send_request(self.sent)


class Confirmations(NamedTuple):
    """The responses of one node's watchers to a drain. ``Drained`` describes the fields."""

    watchers: int
    unseen: int
    connections: int = 0


class _Barrier:
    """The watchers for which one drain is waiting."""

    __slots__ = ("connections", "done", "instance_id", "revision", "service", "total", "waiting")

    def __init__(self, service: str, revision: int, instance_id: str) -> None:
        self.service = service
        self.instance_id = instance_id
        self.connections = 0
        """The connections to the draining instance that the watchers have reported so far."""
        self.revision = revision
        self.total = 0
        """The number of watchers, including those that are no longer in ``waiting``."""
        self.waiting: set[Watcher] = set()
        self.done = asyncio.Event()

    def add(self, watchers: Collection[Watcher]) -> None:
        """Count watchers, and wait for those that are not known to have applied the revision."""
        revision = self.revision
        self.total += len(watchers)
        for watcher in watchers:
            if watcher.send_request and not watcher.is_dropped:
                # A confirmation also reports the client's open connections. Discard earlier
                # confirmations, so that the client is asked again and reports the current number.
                watcher.seen = 0
                watcher.requested = 0

            applied = watcher.seen if watcher.confirms else watcher.sent
            if applied < revision:
                self.waiting.add(watcher)
                watcher.awaited = max(watcher.awaited, revision)


Relay = Callable[[ServiceName, float], Awaitable[tuple[int, int]]]
"""Waits like ``Watches.all_seen`` for an API's clients to confirm a service's current state.

It takes the service and a timeout in seconds. It returns the number of clients, and the number of
those that did not confirm.
"""


class Watches:
    """The active watches on this node."""

    def __init__(
        self,
        catalog: Catalog,
        run: Callable[[Steps[None]], None] = at_once,
        crashed: Callable[[str, Exception], None] | None = None,
    ) -> None:
        """Create an empty set of watches. ``run`` executes rounds, like ``Scheduler.run``."""
        self._catalog = catalog
        self._run = run
        self._crashed = crashed
        """Reports a reader's exception, or None if the exception should propagate."""
        self._suspended: dict[Watcher, None] = {}
        """The watchers whose state is unknown after an exception. They lag until ``repair``."""
        self._by_service: dict[str, dict[Watcher, None]] = {}
        """The watchers of clients by service name or ``ALL``. The inner dicts are ordered sets."""
        self._internal: dict[str, dict[Watcher, None]] = {}
        """The internal watchers, in the same form."""
        self._next_round: dict[str, list[ChangeBatch]] = {}
        """The batches that have not been sent yet, for each service with a round in progress."""
        self._barriers: list[_Barrier] = []
        """One barrier for each drain that is currently waiting."""
        self.relays: list[Relay] = []
        """The APIs that pass changes from an internal watch on to clients that confirm them."""
        self.coalesced = 0
        """The number of times that changes were coalesced because a watcher was too slow."""

    def __len__(self) -> int:
        return sum(map(len, (*self._by_service.values(), *self._internal.values())))

    def begin(self, service: str, reader: Reader, since: int, options: WatchOptions) -> Watcher:
        """Start a watch, bring its reader up to date, and then send the reader each change.

        ``since`` is the revision that the client already has, or 0 if it has none.
        """
        watcher = Watcher(service, reader, confirms=options.confirms, sees_by=options.sees_by)
        send_request = options.send_request
        watcher.only = options.only
        watcher.is_active = not options.is_internal
        watcher.send_request = send_request
        by_service = self._by_service if watcher.is_active else self._internal
        by_service.setdefault(service, {})[watcher] = None

        if since > self._catalog.revision and options.may_be_ahead:
            watcher.sent = since
            reader.send_bookmark(since)
        elif 0 < since <= self._catalog.revision:
            watcher.sent = since
            # A client that can be asked may have received the revision without applying it yet.
            watcher.seen = 0 if send_request else since
            self._bring_up(watcher)
        else:
            # The client has no revision, or one that is newer than this node's. A newer revision
            # means that the registry was restored from a backup, or that the client last used a
            # different registry.
            self._send_snapshot(watcher)

        # Until it has applied its first event, a new watcher may use instances from its cache.
        if send_request is not None and self._barriers:
            for barrier in self._barriers:
                if service in (barrier.service, ALL) and barrier.waiting:
                    barrier.add([watcher])
            self._advance_drains(watcher)
        return watcher

    def replace(self, catalog: Catalog) -> None:
        """Switch to a new catalog and bring all watchers up to date."""
        self._catalog = catalog
        for watcher in _all_watchers(self._internal):
            self._bring_up(watcher)

        watchers = _all_watchers(self._by_service)
        for watcher in watchers:
            watcher.is_lagging = True
        self._run(self._resume_all(watchers))

    def _resume_all(self, watchers: list[Watcher]) -> Steps[None]:
        for watcher in watchers:
            yield
            if watcher.is_active and watcher.is_lagging and not watcher.reader.is_slow:
                self._resume(watcher)

    def _suspend(self, watcher: Watcher, error: Exception) -> None:
        """Report a reader's exception, and pause its watch until ``repair`` unless it has ended."""
        if self._crashed is None:
            raise error

        self._crashed(f"watcher {type(watcher.reader).__name__}", error)
        if watcher.is_active or watcher in self._internal.get(watcher.service, ()):
            watcher.is_lagging = True
            self._suspended[watcher] = None

    def suspend_all(self) -> None:
        """Pause all watchers until ``repair``, because they may have missed a change."""
        for watchers in (*self._internal.values(), *self._by_service.values()):
            for watcher in watchers:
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

    def end(self, watcher: Watcher) -> None:
        """Stop a watch. Calling this again has no effect."""
        self._suspended.pop(watcher, None)
        by_service = self._by_service if watcher.is_active else self._internal
        watcher.is_active = False
        discard_from(by_service, watcher.service, watcher)

        # The client of a dropped or lagging watcher may still call a draining instance, so drains
        # continue to count that watcher as unconfirmed.
        if not (watcher.is_dropped or watcher.is_lagging):
            for barrier in self._barriers:
                barrier.waiting.discard(watcher)
            self._release_finished_barriers()

    def publish(self, entry: EntryChanges, rerouted: Collection[ServiceName] = ()) -> None:
        """Send an entry's changes to their watchers. Unwatched changes are not decoded."""
        clients = self._by_service
        internal = self._internal
        if not clients and not internal:
            return

        is_all_watched = ALL in clients or ALL in internal
        watched_names = ChainMap(clients, internal) if internal else clients
        watched = entry.unpacked(None if is_all_watched else watched_names)
        changed: dict[str, list[Change]] = {service: [] for service in rerouted}
        for change in watched:
            changed.setdefault(change.record.instance.service, []).append(change)

        changed[ALL] = watched

        batches: dict[str, ChangeBatch] = {}
        for service, changes in changed.items():
            if (changes or rerouted) and service in watched_names:
                batches[service] = ChangeBatch(entry.revision, changes, _among(rerouted, service))

        for service, batch in batches.items():
            for watcher in list(internal.get(service, ())):
                self._send(watcher, batch, batch.revision)

        for service, batch in batches.items():
            # A round in progress picks up the batch when it ends. Otherwise, start a round.
            if service in self._next_round:
                self._next_round[service].append(batch)
            elif service in clients:
                self._next_round[service] = [batch]
                self._run(self._rounds(service))

    def _rounds(self, service: str) -> Steps[None]:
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
                self._bring_up(watcher)
        except Exception as error:  # noqa: BLE001 - the other watchers must continue
            self._suspend(watcher, error)
            return

        if self._barriers:
            self._advance_drains(watcher)

    def _advance_drains(self, watcher: Watcher) -> None:
        """Obtain a confirmation of the revision that was sent last, if a drain needs one."""
        if not watcher.confirms:
            self.confirmed(watcher, watcher.sent)
        elif watcher.requested < watcher.awaited:
            watcher.request_confirmation()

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
                self._bring_up(watcher)
        except Exception as error:  # noqa: BLE001 - the other watchers must continue
            self._suspend(watcher, error)
            return

        if self._barriers:
            self._advance_drains(watcher)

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
            if self._barriers:
                self._advance_drains(watcher)

    def confirmed(
        self, watcher: Watcher, revision: int, connections: Mapping[str, int] = {}
    ) -> None:
        """Record that a watcher has applied all changes up to ``revision``.

        ``connections`` has the number that the watcher has open to each draining instance.
        """
        watcher.seen = max(watcher.seen, revision)
        if self._barriers:
            for barrier in self._barriers:
                if watcher.seen >= barrier.revision and watcher in barrier.waiting:
                    barrier.waiting.remove(watcher)
                    barrier.connections += connections.get(barrier.instance_id, 0)
            self._release_finished_barriers()

    async def all_seen(
        self, service: str, revision: int, timeout_s: float, instance_id: str = ""
    ) -> Confirmations:
        """Wait until every watcher of a service has applied the ``revision`` of a drain."""
        barrier = _Barrier(service, revision, instance_id)
        relayed = asyncio.gather(*(relay(service, timeout_s) for relay in self.relays))
        try:
            watchers, unseen = await self._watchers_seen(barrier, timeout_s)
            for relayed_watchers, relayed_unseen in await relayed:
                watchers += relayed_watchers
                unseen += relayed_unseen
        finally:
            relayed.cancel()
        return Confirmations(watchers, unseen, barrier.connections)

    async def _watchers_seen(self, barrier: _Barrier, timeout_s: float) -> tuple[int, int]:
        """Wait for a barrier. Return the number of watchers, and how many did not confirm."""
        for name in (barrier.service, ALL):
            barrier.add(self._by_service.get(name, ()))
        if not barrier.waiting:
            return barrier.total, 0

        self._barriers.append(barrier)
        try:
            self._run(self._request_confirmations(barrier))
            async with asyncio.timeout(timeout_s):
                await barrier.done.wait()
        except TimeoutError:
            pass
        finally:
            self._barriers.remove(barrier)
        return barrier.total, len(barrier.waiting)

    def _request_confirmations(self, barrier: _Barrier) -> Steps[None]:
        """Ask the watchers that have been sent the revision. The others are asked on delivery."""
        for watcher in list(barrier.waiting):
            yield
            if watcher.is_active and watcher.requested < barrier.revision <= watcher.sent:
                watcher.request_confirmation()

    def _bring_up(self, watcher: Watcher) -> None:
        """Send a watcher one step of the changes that it has missed, or a snapshot.

        If more steps are needed, the watcher is marked as lagging and the next step is scheduled.
        """
        if watcher.sent > self._catalog.revision:
            return  # The watcher comes from a node that is ahead of this one.

        until = self._end_of_step(watcher)
        service = watcher.service
        changes = None if until is None else self._catalog.since(service, watcher.sent, until)
        rerouted = self._catalog.rule_history.services_after(watcher.sent)
        # None means that a snapshot is cheaper, or that a history does not reach back far enough.
        if until is None or changes is None or rerouted is None:
            self._send_snapshot(watcher)
            return

        latest = _coalesced(changes)
        if len(latest) > _FEW_CHANGES and len(latest) > self._instance_count(service):
            self._send_snapshot(watcher)
            return

        if latest or _among(rerouted, service):
            # The history omits some changes of rules. A watcher of one service is therefore
            # always told that its rules may have changed.
            maybe_rerouted = rerouted if service == ALL else (service,)
            watcher.deliver(ChangeBatch(until, latest, maybe_rerouted))
        else:
            watcher.sent = until
            watcher.reader.send_bookmark(until)

        if watcher.sent < self._catalog.revision:
            watcher.is_lagging = True
            self._run(self._resume_all([watcher]))

    def _end_of_step(self, watcher: Watcher) -> int | None:
        """Return the last revision to send in one step, or None if a snapshot is cheaper."""
        blocks = self._catalog.history.blocks_after(watcher.sent, watcher.service)
        running_bytes = list(accumulate(block.size for block in blocks))
        if not running_bytes or running_bytes[-1] <= _REPLAYED_BYTES:
            return self._catalog.revision

        is_internal = not watcher.is_active
        if is_internal:
            return None  # A watcher lags between two steps, which an internal watcher must not do.

        missed_count = sum(block.count for block in blocks)
        if missed_count > self._instance_count(watcher.service):
            return None
        return blocks[bisect(running_bytes, _REPLAYED_BYTES)].revision

    def _send_snapshot(self, watcher: Watcher) -> None:
        watcher.sent = self._catalog.revision
        by_name = self._catalog.services.by_name
        only = watcher.only if watcher.service == ALL else [watcher.service]
        if only:
            by_name = {name: by_name[name] for name in only if name in by_name}
        records = Records(list(by_name), [service.rows for service in by_name.values()])
        watcher.reader.send_snapshot(watcher.sent, records)

    def _instance_count(self, service: str) -> int:
        if service == ALL:
            return self._catalog.services.instance_count
        return len(self._catalog.service(service) or ())

    def _release_finished_barriers(self) -> None:
        for barrier in self._barriers:
            if not barrier.waiting:
                barrier.done.set()


def _all_watchers(by_service: dict[str, dict[Watcher, None]]) -> list[Watcher]:
    return [watcher for watchers in by_service.values() for watcher in watchers]


def _among(services: Collection[ServiceName], watched: str) -> Collection[ServiceName]:
    """Return the services that a watch covers."""
    if watched == ALL:
        return services
    return (watched,) if watched in services else ()


def _coalesced(changes: list[Change]) -> list[Change]:
    """Return the latest change of each instance, in chronological order."""
    latest: dict[tuple[str, str], Change] = {}
    for change in changes:
        instance = change.record.instance
        key = (instance.service, instance.id)
        latest.pop(key, None)
        latest[key] = change
    return list(latest.values())
