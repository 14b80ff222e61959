"""Views of services that watches keep current, and those who follow them.

All followers of the same service share one watch at the registry.  A new connection continues where
the old one stopped; without a connection, the view keeps what it knew.  Once every follower has
applied a change, the client confirms it to the registry, at most once per turn of the event loop: a
drain waits for that.

A follower that reads slowly gets the latest state of what it missed, as the difference to what it
has read, so that no backlog grows without bound.
"""

import asyncio
import logging
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

from msgspec.structs import replace

from waypost._client.channel import Channel
from waypost._client.connection import Connection, error_of
from waypost._client.consumer_name import own_name
from waypost._client.service_cache import CachedService, ServiceCache
from waypost._client.thread import ClientLoop, on_client_loop
from waypost._client.view import Key, View, diff
from waypost._protocol import wire
from waypost.balance.explanation import Choice
from waypost.errors import Unavailable, WaypostError
from waypost.model import AS_OF_KEY, Change, Record, Revision, ServiceName, Source

log = logging.getLogger("waypost.client")

PENDING_MAX: Final = 4096
REPORTED_CANDIDATES_MAX: Final = 30
REWATCH_S: Final = 0.5
REST: Final = 10
REST_FROM_S: Final = 0.001
"""A view that took longer to refresh rests for ``REST`` times what it took: one of ten thousand
instances that change all the time takes a tenth of this process, and is a tenth of a second behind.
"""
HOLD_S: Final = 5.0
"""How long after the registry lost its data an instance may take to register again."""
REFRESH_S: Final = 60.0
"""How often the time on disk is renewed although nothing changes."""


class LiveView:
    """What is known of one service (with an empty name: of all), and its followers."""

    def __init__(self, service: ServiceName, views: "LiveViews") -> None:
        self.service = service
        self.view = View()
        self.watches: weakref.WeakSet[ChangeQueue] = weakref.WeakSet()
        self.refreshes: list[Callable[[], None]] = []
        """Called after the view has changed: once per turn of the loop, or less often if slow."""
        self.on_weights: list[Callable[[dict[str, float]], None]] = []
        self.is_choice_wanted = False
        """Whether somebody at the console wants to know of the next pick."""
        self.error: WaypostError | None = None
        """Why the registry refuses this watch for good."""
        self.watch_id = 0
        """On the current connection; 0 while it is not being watched there."""
        self._sampling_watch_id = 0
        self._views = views
        self._changed = asyncio.Event()
        self._due: asyncio.Handle | None = None
        """Runs while the view has changed and ``refreshes`` have not been called."""
        self._rests_until = 0.0
        self._parts: list[Record] = []
        """The records so far of a snapshot that comes in several frames."""
        self._as_of_ms = 0
        """Unix time at which the view was last known to be current, if it is not live."""
        self._saved_at = 0.0
        self._hold: asyncio.TimerHandle | None = None
        """Runs while the view keeps instances that the registry has forgotten."""

    @property
    def is_known(self) -> bool:
        """Whether anything is known, be it that there is nothing."""
        return self.view.source is not None

    @property
    def age_s(self) -> float:
        """Seconds since it was last known to be current."""
        return max(0.0, time.time() - self.as_of_s)

    @property
    def as_of_s(self) -> float:
        """Unix time at which all of it was current, including that of a site that is cut off."""
        records = list(self.view.records.values())
        marks = (record.instance.meta.get(AS_OF_KEY, "")[:16] for record in records)
        return min([self.current_at_ms(), *map(int, filter(str.isdecimal, marks))]) / 1000

    def current_at_ms(self) -> int:
        """Unix time, in milliseconds, at which the view was last known to be current."""
        last_contact_at_ms = self._views.last_contact_at_ms()
        if self.view.source == "follower" and last_contact_at_ms:
            return last_contact_at_ms
        return self._as_of_ms

    async def ready(self, timeout_s: float) -> None:
        """Wait until anything is known, from the registry or, while it is away, from disk.

        Otherwise raises why nothing is.
        """
        if self.is_known:
            return
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_known:
                    if self.error is not None:
                        raise self.error
                    await self._wait_for_response()
        except TimeoutError:
            self._recall()
            if not self.is_known:
                raise Unavailable(
                    f"{self.service or 'all services'}: the registry did not answer the watch "
                    f"within {timeout_s:g} s"
                ) from None

    async def _wait_for_response(self) -> None:
        channel = self._views.channel
        try:
            await channel.connected(patient=False)
        except Unavailable:
            self._recall()
            if not self.is_known:
                await channel.connected()
        if not self.is_known and self.error is None:
            await self._changed.wait()

    def _recall(self) -> None:
        """Take what the cache has, because no registry answers."""
        recalled = self._views.cache.recall(self.service) if self.service else None
        if recalled is not None and not self.is_known:
            known, source = recalled
            self._as_of_ms = known.as_of_ms
            self._notify(self.view.load(known.cluster, known.records, source))

    # The connection

    def begin(self) -> None:
        """Watch over the present connection, if there is one and this has not begun."""
        connection = self._views.connection
        if connection is None or self.watch_id or self.error is not None:
            return
        self._parts = []
        self.watch_id = connection.next_id()
        self._views.by_id[self.watch_id] = self
        since = self.view.resume_at(connection.welcome.cluster)
        is_spilled = any(record.site for record in self.view.records.values())
        watch = wire.Watch(
            self.service, since, weights=True, consumer=own_name(), holds_other_sites=is_spilled
        )
        connection.send_frame(wire.WATCH, self.watch_id, wire.encode(watch))

    def take(self, cluster: str, kind: int, body: bytes) -> None:
        """Process an event of the watch."""
        match kind:
            case wire.SNAPSHOT:
                snapshot = wire.decode_snapshot(body)
                self._parts += snapshot.records
                if snapshot.more:
                    return
                parts, self._parts = self._parts, []
                reported = self.view.replace(cluster, snapshot.revision, parts)
            case wire.CHANGES:
                changes = wire.decode_changes(body)
                reported = self.view.apply(changes.revision, changes.changes)
            case wire.WHICH:
                self.is_choice_wanted, self._sampling_watch_id = True, self.watch_id
                return
            case wire.WEIGHTS:
                self._weigh(wire.decode_weights(body))
                return
            case wire.BOOKMARK:
                self.view.confirm(wire.decode_number(body))
                reported = []
            case _:
                self._refused(error_of(wire.decode_fault(body)))
                return
        if self.view.held and self._hold is None:
            self._hold = asyncio.get_running_loop().call_later(HOLD_S, self._lapse)
        self._notify(reported)

    def report_choice(self, choice: Choice) -> None:
        """Answer the registry's question, if the connection that has asked is still there."""
        if self.watch_id == self._sampling_watch_id and self._views.connection is not None:
            some = sorted(choice.candidates, key=lambda each: not each.why)[
                :REPORTED_CANDIDATES_MAX
            ]
            some = [replace(each, why=each.why[:200]) for each in some]
            self._views.connection.send_frame(
                wire.CHOICE, self.watch_id, wire.encode(replace(choice, candidates=tuple(some)))
            )

    def _weigh(self, weights: dict[str, float]) -> None:
        for weigh in self.on_weights:
            weigh(weights)

    def lost(self) -> None:
        """Keep what is known: the connection has ended."""
        self.watch_id = 0
        self.view.lost()
        self._weigh({})
        if self._hold is not None:
            self._hold.cancel()
            self._hold = None

    def note_time(self, last_contact_at_ms: int) -> None:
        """Remember when a live view was last known to be current."""
        if self.view.source == "follower" and last_contact_at_ms:
            self._as_of_ms = last_contact_at_ms

    def _refused(self, error: WaypostError) -> None:
        del self._views.by_id[self.watch_id]
        self.watch_id = 0
        if error.retryable:
            log.info("watching %r: %s", self.service, error)
            asyncio.get_running_loop().call_later(REWATCH_S, self.begin)
            return
        self.error = error
        self._notify_followers([])

    def _lapse(self) -> None:
        self._hold = None
        self._notify(self.view.lapse())

    # The followers

    def _notify(self, changes: list[Change]) -> None:
        if changes:
            self._saved_at = 0.0
        if self._due is None:
            # Scheduled before any follower wakes, so that views are current when user code runs.
            loop = asyncio.get_running_loop()
            if loop.time() < self._rests_until:
                self._due = loop.call_at(self._rests_until, self._settle)
            else:
                self._due = loop.call_soon(self._settle)
        self._notify_followers(changes)

    def _notify_followers(self, changes: list[Change]) -> None:
        for watch in list(self.watches):
            watch.notify(changes)
        self._changed.set()
        self._changed.clear()

    def settle(self, *, at_any_cost: bool = False) -> None:
        """Refresh now rather than in a moment; a view that rests only ``at_any_cost``."""
        if self._due is not None and (
            at_any_cost or asyncio.get_running_loop().time() >= self._rests_until
        ):
            self._due.cancel()
            self._settle()

    def _settle(self) -> None:
        """Let the followers apply the changes; then save and confirm them."""
        self._due = None
        loop = asyncio.get_running_loop()
        began = loop.time()
        for refresh in self.refreshes:
            refresh()
        took_s = loop.time() - began
        self._rests_until = began + REST * took_s if took_s > REST_FROM_S else began
        self._save(began + took_s)
        connection = self._views.connection
        if not self.watch_id or connection is None:
            return
        if self.refreshes or self.watches:
            connection.send_frame(wire.SEEN, self.watch_id, wire.encode(self.view.revision))
        else:
            connection.send_frame(wire.UNWATCH, self.watch_id)
            self._views.forget(self)

    def _save(self, now: float) -> None:
        if self.view.source != "follower" or not self.service:
            return
        if not self._saved_at or now - self._saved_at > REFRESH_S:
            self._saved_at = now
            self._views.cache.write_later(self.service, self._known)

    def _known(self) -> CachedService:
        records: list[Record] = list(self.view.records.values())
        return self._views.cache.known(
            self.service, self.view.cluster, self.current_at_ms(), records
        )


class LiveViews:
    """Everything that one client watches."""

    def __init__(self, channel: Channel, cache: ServiceCache) -> None:
        self.channel = channel
        self.cache = cache
        self.connection: Connection | None = None
        self.by_id: dict[int, LiveView] = {}
        """By the ids of their watches on the connection."""
        self._by_service: dict[ServiceName, LiveView] = {}
        self._loop = asyncio.get_running_loop()

    def follow(self, service: ServiceName) -> LiveView:
        """Return the view of a service; begin one if there is none."""
        live_view = self._by_service.get(service)
        if live_view is None:
            live_view = self._by_service[service] = LiveView(service, self)
            live_view.begin()
        return live_view

    def find(self, service: ServiceName) -> LiveView | None:
        """Return the view of a service, if there is one that knows anything."""
        live_view = self._by_service.get(service)
        return live_view if live_view is not None and live_view.is_known else None

    def forget(self, live_view: LiveView) -> None:
        """Drop a view that has no followers any more."""
        del self.by_id[live_view.watch_id]
        del self._by_service[live_view.service]

    def is_behind(self, service: ServiceName, revision: Revision) -> bool:
        """Whether a live view of the service may not show that revision yet."""
        return any(
            live_view is not None
            and live_view.view.source == "follower"
            and live_view.view.revision < revision
            for live_view in (self._by_service.get(service), self._by_service.get(""))
        )

    def last_contact_at_ms(self) -> int:
        """Unix time, in milliseconds, at which the registry was last heard; 0 if not connected."""
        connection = self.connection  # asked in other threads too
        if connection is None:
            return 0
        ago_s = self._loop.time() - connection.last_contact_at
        return int((time.time() - ago_s) * 1000)

    # The channel calls these

    def connected(self, connection: Connection) -> None:
        """Continue every watch on this connection."""
        self._note_time()
        if self.connection is not None:
            self.connection.on_event = _ignore
        self.connection = connection
        connection.on_event = self._take
        self.by_id.clear()
        for live_view in list(self._by_service.values()):
            live_view.watch_id = 0
            live_view.begin()

    def disconnected(self) -> None:
        """Keep what is known until the next connection."""
        self._note_time()
        self.connection = None
        self.by_id.clear()
        for live_view in self._by_service.values():
            live_view.lost()

    def close(self) -> None:
        """End every watch, also for those who wait for a change."""
        for live_view in list(self._by_service.values()):
            live_view.settle(at_any_cost=True)
        self.disconnected()
        for live_view in self._by_service.values():
            for watch in list(live_view.watches):
                watch.close()
        self._by_service.clear()

    def _note_time(self) -> None:
        last_contact_at_ms = self.last_contact_at_ms()
        for live_view in self._by_service.values():
            live_view.note_time(last_contact_at_ms)

    def _take(self, kind: int, watch_id: int, body: bytes) -> None:
        live_view = self.by_id.get(watch_id)
        if live_view is not None and self.connection is not None:  # else it ended meanwhile
            live_view.take(self.connection.welcome.cluster, kind, body)


class Watch:
    """Every change of a service (or of all): first what is there, as ``up``, then what happens.

    Each change comes once and in order, whatever happens to the connection meanwhile; one that
    happened while this client could not hear of it comes afterwards, with ``at_ms`` of 0 if it went
    and nobody can tell when.  Iterate over it from one task; it ends when it is closed.
    """

    def __init__(self, queue: "ChangeQueue") -> None:
        self._queue = queue

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        if not self._queue.taken:
            await self._queue.fill()
        try:
            return self._queue.taken.popleft()
        except IndexError:
            raise StopAsyncIteration from None

    async def take(self) -> list[Change]:
        """Wait for a change and return all that can be had; an empty list is the end."""
        if not self._queue.taken:
            await self._queue.fill()
        return [self._queue.taken.popleft() for _ in range(len(self._queue.taken))]

    async def ready(self) -> None:
        """Wait until the current instances are known, even if there are none.

        Raises:
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._queue.ready()

    @property
    def revision(self) -> Revision:
        """The revision up to which everything has been taken in."""
        return self._queue.live_view.view.revision

    @property
    def source(self) -> Source | None:
        """Where it comes from now: ``follower`` if live, else ``cache`` or ``disk``."""
        return self._queue.live_view.view.source

    @property
    def age(self) -> float:
        """Seconds since it was last known to be current."""
        return self._queue.live_view.age_s

    def close(self) -> None:
        """Stop watching and end the iteration. Closing twice has no effect."""
        self._queue.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class ChangeQueue:
    """Buffers the changes of a ``LiveView`` for one ``Watch`` or ``BlockingWatch``."""

    def __init__(self, live_view: LiveView, client_loop: ClientLoop, timeout_s: float) -> None:
        """Must be made on ``client_loop``."""
        self._client_loop = client_loop
        self.taken: deque[Change] = deque()
        """What ``fill`` took, for whoever iterates.  Only they take from it, in any one thread, and
        what they were cancelled too soon to take is still there."""
        self.live_view = live_view
        self._timeout_s = timeout_s
        self._known: dict[Key, Record] = {}
        """As of the last change that was taken."""
        self._pending: deque[Change] = deque()
        self._is_behind = False
        """There was too much to keep: what is to come is the diff between what is known and the
        view, at the time when it is asked for."""
        self.is_closed = False
        """There will be no more; set where it lives."""
        self._changed = asyncio.Event()
        live_view.watches.add(self)
        self.notify(diff({}, live_view.view.records, live_view.view.revision))

    async def fill(self) -> None:
        """Wait for a change, and take all that can be had; nothing at all is the end."""
        try:
            await self._fill()
        except Unavailable:
            if not self.is_closed:
                raise

    @on_client_loop
    async def _fill(self) -> None:
        await self._wait_for_change()
        self._take_in()

    @on_client_loop
    async def ready(self) -> None:
        """Wait until it is known what is there, be it nothing; raises ``Unavailable``."""
        await self.live_view.ready(self._timeout_s)
        self._take_in()

    def close(self) -> None:
        """End it; ending it twice does nothing."""
        self.taken.clear()
        if not self.is_closed:
            with suppress(Unavailable):  # the client was closed, and this with it
                self._client_loop.call(self._close)

    def _close(self) -> None:
        self.is_closed = True
        self.live_view.watches.discard(self)
        self._pending.clear()
        self._changed.set()

    def notify(self, changes: list[Change]) -> None:
        """Take what changed, for whoever iterates."""
        if not self._is_behind:
            if len(self._pending) + len(changes) > PENDING_MAX:
                self._pending.clear()
                self._is_behind = True
            else:
                self._pending.extend(changes)
        self._changed.set()

    async def _wait_for_change(self) -> None:
        view = self.live_view.view
        while not self._pending and not self.is_closed:
            if self.live_view.error is not None:
                raise self.live_view.error
            if view.source is None:
                await self.live_view.ready(self._timeout_s)
            elif self._is_behind:
                self._is_behind = False
                self._pending.extend(diff(self._known, view.records, view.revision))
            else:
                self._changed.clear()
                await self._changed.wait()

    def _take_in(self) -> None:
        self.live_view.settle()  # who hears of a change finds it in the views
        self.taken.extend([self._pop() for _ in range(len(self._pending))])

    def _pop(self) -> Change:
        change = self._pending.popleft()
        key = change.record.instance.service, change.record.instance.id
        if change.kind == "down":
            self._known.pop(key, None)
        else:
            self._known[key] = change.record
        return change


def _ignore(kind: int, frame_id: int, body: bytes) -> None:
    """Take an event of a connection that another one has replaced."""
