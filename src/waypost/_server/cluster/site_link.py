"""Keeps the copy of another site current, as an ordinary client of that site that only reads.

Every node has its own links, so they need no leader.  Each connection begins with a snapshot,
because the grants of its token may have changed.  The other node is asked for its status a few
times a second: the answer follows all changes that it has sent, and so tells how old the copy is.

Events wait in a queue and are applied in pieces.  All nodes of a site get a snapshot at once when
a link returns, and if that stalled them, they would lose their leader.

Invariant: a service changes by whole revisions, and is never emptied because a link is down.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._client.channel import Channel
from waypost._client.connection import Connection, error_of
from waypost._client.live_views import HOLD_S
from waypost._client.options import ConnectOptions
from waypost._protocol import wire
from waypost._protocol.connection_string import parse_connection_string
from waypost._server.registry.chunking import cooperatively
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.registry.node import Node
from waypost._server.registry.sites.all_sites import Sites
from waypost._server.registry.sites.site import Site, Updates
from waypost.errors import Invalid, TooStale, WaypostError
from waypost.model import Query, Record, Revision, validate_instance

log = logging.getLogger("waypost.cluster.sites")

POLL_INTERVAL_S: Final = 0.25
SILENT_TICKS: Final = 6
"""A link is down when nothing was heard for so many times ``POLL_INTERVAL_S``.  Counting them leaves
out the time in which this node itself stood still."""
CONFIRM_AFTER_S: Final = 0.1
"""A drain there waits for the confirmation.  This lets the change reach consumers here first."""
CATCH_UP_S: Final = 3.0
START_S: Final = 10.0
QUEUED_MAX: Final = 20_000
_ROWS_AT_ONCE: Final = 5_000
_REFUSED: Final = -1
"""Stands for the id of the watch on a connection that must not have one."""


class SiteLinks:
    """The links of one node."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """``addresses`` has a connection string for each site."""
        self._own_cluster = ""
        self._links = [SiteLink(*each, self._why_duplicate) for each in addresses.items()]
        self.sites = [link.site for link in self._links]

    async def open(self) -> None:
        """Return once each site was copied or does not answer, so that a restart shows no gap."""
        for link in self._links:
            link.open()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                for link in self._links:
                    await link.was_attempted.wait()

    def serve_at(self, node: Node, own_name: str) -> Sites:
        """Return the sites that these links keep up to date for a node."""
        self._own_cluster = node.cluster
        for site in self.sites:
            if site.cluster == node.cluster:
                raise Invalid(
                    f"site {site.name}: {self._why_duplicate(site, site.cluster)}", field="site"
                )
        return Sites(node, own_name, self.sites)

    async def close(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links))

    def _why_duplicate(self, site: Site, cluster: str) -> str:
        taken = {
            link.cluster: f"site {link.site.name}" for link in self._links if link.site is not site
        }
        owner = "this site" if cluster == self._own_cluster else taken.get(cluster)
        return f"its address leads to {owner}: correct --site" if owner else ""


class SiteLink:
    """The connection to one site, over whichever of its nodes answers."""

    def __init__(self, name: str, address: str, why_duplicate: Callable[[Site, str], str]) -> None:
        registry = parse_connection_string(address)
        self.site = Site(name, ",".join(map(str, registry.addresses)), self._catch_up)
        self.cluster = ""
        """The id of the registry that it copies, from the moment that this begins."""
        self.was_attempted = asyncio.Event()
        self._why_duplicate = why_duplicate
        self._channel = Channel(ConnectOptions(addresses=registry.addresses, registry=registry))
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._watching: Connection | None = None
        """The connection whose snapshot the copy rests on."""
        self._watch_id = 0
        self._watched_at_s = 0.0
        """The snapshot is at least as recent as this."""
        self._parts: Updates = {}
        self._held: Updates = {}
        """What a site that lost its data does not know.  Providers get time to register again."""
        self._held_until = 0.0
        self._changed_at_s = 0.0
        self._queue: asyncio.Queue[Callable[[], Awaitable[None]] | asyncio.Event] = asyncio.Queue()

    def open(self) -> None:
        self._channel.open(self)
        self._tasks.add(asyncio.create_task(self._notice_silence()))
        self._tasks.add(asyncio.create_task(self._work()))

    async def close(self) -> None:
        await self._channel.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # The channel calls these

    def connected(self, connection: Connection) -> None:
        self._watch_id, self._parts = 0, {}
        connection.on_event = partial(self._enqueue, connection)
        task = asyncio.create_task(self._follow(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def disconnected(self) -> None:
        """Do nothing yet: another node of the site may answer in a moment."""

    # Whether the link is up

    async def _notice_silence(self) -> None:
        last_contact_at, ticks = 0.0, 0
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            connection, ticks = self._channel.connection, ticks + 1
            if connection is not None and connection.last_contact_at > last_contact_at:
                last_contact_at, ticks = connection.last_contact_at, 0
            elif connection is None and (why := self._channel.why_unreachable):
                self._set_unready_reason(why)
            elif ticks >= SILENT_TICKS:
                self._set_unready_reason("it does not answer")

    async def _follow(self, connection: Connection) -> None:
        while connection is self._channel.connection:
            try:
                await self._poll(connection)
            except (WaypostError, msgspec.MsgspecError) as error:
                if connection is self._channel.connection:
                    self._set_unready_reason(str(error))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll(self, connection: Connection) -> None:
        """Find out how the other node is, and begin to watch there if that has not been done."""
        site, requested_s = self.site, time.monotonic()
        status = wire.decode_status(await connection.request(wire.STATUS))
        await self._applied()
        if connection is not self._channel.connection:
            return
        current_at_s = requested_s - status.age_ms / 1000
        is_behind = status.cluster == site.cluster and status.revision < site.revision
        # A node that is more recent than the copy, and still behind, was restored from a backup.
        if not self._watch_id and not (is_behind and current_at_s < self._changed_at_s):
            self._watch_id, self._watched_at_s = connection.next_id(), current_at_s
            connection.send_frame(
                wire.WATCH, self._watch_id, wire.encode(wire.Watch("", partial=True))
            )
        if status.age_ms > CUT_OFF_MS:
            self._set_unready_reason(f"its node {status.node} has lost the majority there")
            self._channel.leave()
        elif connection is self._watching and not self._parts:
            site.current_at_s = max(site.current_at_s, current_at_s)
            self._set_unready_reason("")
            if self._held and time.monotonic() > self._held_until:
                self._queue.put_nowait(self._drop_held)

    def _set_unready_reason(self, unready_reason: str) -> None:
        is_news = (
            bool(unready_reason) != bool(self.site.unready_reason)
            or not self.was_attempted.is_set()
        )
        self.site.set_unready_reason(unready_reason)
        self.was_attempted.set()
        if is_news and unready_reason:
            log.warning("%s", self.site.warning())
        elif is_news:
            log.info("the link to site %s is up", self.site.name)

    async def _catch_up(self) -> None:
        """Make a linearizable read there."""
        site, connection = self.site, self._watching
        if connection is None or site.unready_reason:
            raise TooStale(site.warning())
        # The token may resolve whatever was copied, and no instance is needed in the answer.
        name = next(iter(site.catalog.services.by_name), site.name)
        read = wire.Resolve(name, Query("starting"), "linearizable")
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await connection.request(wire.RESOLVE, wire.encode(read))
                await connection.fence()  # changes that waited for a full buffer come after it
                await self._applied()
                while self._parts:
                    await connection.fence()
                await self._applied()
        except (TimeoutError, WaypostError):
            raise TooStale(
                f"site {site.name} has not confirmed that the copy here is current: try again, or "
                "use the default consistency"
            ) from None

    # The watch

    def _enqueue(self, connection: Connection, kind: int, watch_id: int, body: bytes) -> None:
        if self._queue.qsize() >= QUEUED_MAX:
            connection.abort("its changes come faster than this node can apply them")
        else:
            self._queue.put_nowait(partial(self._take, connection, kind, watch_id, body))

    async def _applied(self) -> None:
        """Wait until everything that has arrived so far is in the copy."""
        self._queue.put_nowait(reached := asyncio.Event())
        await reached.wait()

    async def _work(self) -> None:
        async for _ in cooperatively(itertools.count()):
            step = await self._queue.get()
            if isinstance(step, asyncio.Event):
                step.set()
                continue
            try:
                await step()
            except Exception:
                log.exception("site %s: an event could not be applied", self.site.name)
                self._watch_id = _REFUSED
                if self._channel.connection is not None:
                    self._channel.connection.abort("a new snapshot is needed")

    async def _take(self, connection: Connection, kind: int, watch_id: int, body: bytes) -> None:
        if watch_id != self._watch_id:
            return
        if kind == wire.SNAPSHOT:
            snapshot = wire.decode_snapshot(body)
            for record in snapshot.records:
                self._note(self._parts, record)
            if not snapshot.more:
                await self._replace(connection, snapshot.revision)
        elif kind == wire.CHANGES:
            changes, updates = wire.decode_changes(body), Updates()
            for change in changes.changes:
                self._note(updates, change.record, is_gone=change.kind == "down")
            await self._update(changes.revision, updates)
        elif kind == wire.BOOKMARK:
            await self._update(wire.decode_number(body), {})
        elif kind == wire.FAULT:
            self._watch_id = 0
            self._set_unready_reason(str(error_of(wire.decode_fault(body))))
        seen = wire.SEEN, watch_id, wire.encode(self.site.revision)
        self._loop.call_later(CONFIRM_AFTER_S, connection.send_frame, *seen)

    def _note(self, updates: Updates, record: Record, *, is_gone: bool = False) -> None:
        try:
            instance = validate_instance(record.instance)
        except Invalid as error:  # a later version there may allow more than the doors here expect
            log.debug("site %s: an instance is left out: %s", self.site.name, error)
            return
        row = None if is_gone else self.site.row_of(replace(record, instance=instance))
        updates.setdefault(instance.service, {})[instance.id] = row
        self._held.get(instance.service, {}).pop(instance.id, None)

    async def _replace(self, connection: Connection, revision: Revision) -> None:
        site, cluster = self.site, connection.welcome.cluster
        updates, self._parts = self._parts, {}
        if why := self._why_duplicate(site, cluster):
            connection.send_frame(wire.UNWATCH, self._watch_id)
            self._watch_id = _REFUSED
            self._set_unready_reason(why)
            return
        is_first, self.cluster = not site.cluster, cluster
        if not is_first and cluster != site.cluster:
            self._held_until = time.monotonic() + HOLD_S
        gone = self._held if time.monotonic() < self._held_until else updates
        async for name, service in cooperatively(site.catalog.services.by_name.items()):
            for instance_id in service.rows.keys() - updates.get(name, {}).keys():
                gone.setdefault(name, {})[instance_id] = None
        await self._update(revision, updates)
        site.cluster, self._watching = cluster, connection
        site.current_at_s = max(site.current_at_s, self._watched_at_s)
        if site.age_ms <= CUT_OFF_MS:
            self._set_unready_reason("")
        if is_first:
            site.on_first_snapshot()

    async def _update(self, revision: Revision, updates: Updates) -> None:
        self._changed_at_s = time.monotonic()
        chunk, count = Updates(), 0
        for name, rows in updates.items():
            if count >= _ROWS_AT_ONCE:
                self.site.update(self.site.revision, chunk)
                chunk, count = Updates(), 0
                await asyncio.sleep(0)
            chunk[name] = rows
            count += len(rows)
        self.site.update(revision, chunk)

    async def _drop_held(self) -> None:
        held, self._held = self._held, {}
        await self._update(self.site.revision, held)
