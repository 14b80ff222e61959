"""Replicate the instances and routing rules of a remote site, as a read-only client of that site.

Such a connection is called a link. Every node has its own links, so no leader is required. Each
connection starts with a snapshot, because the token's grants may have changed. The link polls the
remote node's status several times per second. A status response arrives after all earlier changes,
so it gives an upper bound on the age of the replica.

Events are queued and applied in chunks. When a link recovers, all local nodes receive a snapshot
simultaneously, and blocking their event loops to apply it would cause a leader election.

Invariant: A service changes only by complete revisions and is never emptied because a link is down.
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

from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, error_of
from waypost._client.settings.options import ConnectOptions
from waypost._protocol.access.connection_string import parse_connection_string
from waypost._protocol.native import wire
from waypost._protocol.native.wire import NodeStatus
from waypost._server.cluster.site_updates import SiteUpdater
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.registry.node import Node
from waypost._server.registry.sites.all_sites import Sites
from waypost._server.registry.sites.site import Site
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import Invalid, TooStale, WaypostError
from waypost.model import Query, Revision

log = logging.getLogger("waypost.cluster.sites")

POLL_INTERVAL_S: Final = 0.25
"""How often the remote node's status is polled.

Each poll confirms that the replica is up to date, so the replica is typically at most one interval
behind the remote site.
"""
SILENT_TICKS: Final = 6
"""The number of poll intervals without data after which the remote site is considered down.

Six intervals are enough to tolerate a brief network outage. The link counts intervals instead of
seconds, so that a stall of the local event loop is not mistaken for an outage.
"""
CONFIRM_AFTER_S: Final = 0.1
"""The delay before this node confirms a change to the remote site.

When the remote site drains an instance, it requests this confirmation. The delay gives local
consumers time to receive the change first.
"""
CATCH_UP_S: Final = 3.0
"""The timeout for a linearizable read at the remote site.

The value allows for several round trips over a wide-area network.
"""
START_S: Final = 10.0
"""The maximum time that startup waits for the first snapshots from the remote sites.

The limit prevents a slow site from blocking startup.
"""
QUEUED_MAX: Final = 20_000
"""The maximum number of events from the remote site that may be waiting to be applied.

If the queue reaches this size, the link reconnects and fetches a new snapshot, which bounds memory
use.
"""
_NO_WATCH: Final = 0
"""The watch id while no watch is running. The next poll may start one."""
_REFUSED: Final = -1
"""The watch id once no further watch may be started on the current connection."""


class SiteLinks:
    """The connections through which one node replicates all remote sites."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """Create one connection per remote site. ``addresses`` maps names to connection strings."""
        self._own_cluster = ""
        self._links = [
            SiteLink(name, address, self._why_duplicate) for name, address in addresses.items()
        ]
        self.sites = [link.site for link in self._links]

    async def open(self) -> None:
        """Connect to the remote sites, and wait until each site is replicated or is unreachable."""
        for link in self._links:
            link.open()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_S):
                for link in self._links:
                    await link.was_attempted.wait()

    def serve_at(self, node: Node, own_name: str) -> Sites:
        """Attach the replicas of the remote sites to a node, and return them as ``Sites``."""
        self._own_cluster = node.cluster

        for site in self.sites:
            if site.cluster == node.cluster:
                raise Invalid(self._why_duplicate(site, site.cluster), field="site")

        for link in self._links:
            for task in link.workers:
                node.problems.watch(task, f"link to site {link.site.name}")
        return Sites(node, own_name, self.sites)

    async def close(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links))

    def _why_duplicate(self, site: Site, cluster: str) -> str:
        """Return an error message if ``cluster`` is this site or another link's, or else ""."""
        taken = {
            link.cluster: f"site {link.site.name}" for link in self._links if link.site is not site
        }
        owner = "this site" if cluster == self._own_cluster else taken.get(cluster)
        if not owner:
            return ""
        return f"The address of site {site.name} points to {owner}. Correct the --site option."


class SiteLink:
    """Replicates one remote site through a connection to any of its reachable nodes.

    ``_poll`` starts a watch once the remote node is recent enough. The events of the watch pass
    through ``_queue`` to ``_take``, which hands them to the ``SiteUpdater``. A watch delivers a
    snapshot first, and then changes. The link is up while ``site.unready_reason`` is empty.
    """

    def __init__(self, name: str, address: str, why_duplicate: Callable[[Site, str], str]) -> None:
        registry = parse_connection_string(address)
        self.site = Site(name, ",".join(map(str, registry.addresses)), self._catch_up)
        self.cluster = ""
        """The remote cluster's id, or empty until this node starts to apply the first snapshot."""
        self.was_attempted = asyncio.Event()
        """Set once the link has come up or has failed for the first time."""
        self._why_duplicate = why_duplicate
        self._channel = Channel(ConnectOptions(addresses=registry.addresses, registry=registry))
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._watching: NodeConnection | None = None
        """The connection that delivered the latest snapshot and now delivers the changes."""
        self._watch_id = _NO_WATCH
        """The id of the current watch, or else ``_NO_WATCH`` or ``_REFUSED``."""
        self._watched_at_s = 0.0
        """The time at which the remote node was last known to be up to date when the watch started.
        """
        self._updater = SiteUpdater(self.site)
        self.workers: list[asyncio.Task[None]] = []
        """The tasks that run for as long as the link is open."""
        self._queue: asyncio.Queue[Callable[[], Awaitable[None]] | asyncio.Event] = asyncio.Queue()
        """The steps that ``_work`` runs in order. An ``Event`` is set when its turn comes."""

    def open(self) -> None:
        self._channel.open(self)
        self.workers = [
            asyncio.create_task(worker) for worker in (self._notice_silence(), self._work())
        ]
        self._tasks.update(self.workers)

    async def close(self) -> None:
        await self._channel.close()
        await cancel_all(self._tasks)

    # Channel callbacks

    def connected(self, connection: NodeConnection) -> None:
        self._watch_id = _NO_WATCH
        connection.on_event = partial(self._enqueue, connection)
        task = asyncio.create_task(self._follow(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def disconnected(self) -> None:
        """Ignore the disconnect, because the channel may soon reconnect to another remote node."""

    # Link health

    async def _notice_silence(self) -> None:
        """Mark the site as unready whenever it is unreachable or has stopped sending data."""
        last_contact_at = 0.0
        ticks = 0
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            connection = self._channel.connection
            ticks += 1
            if connection is not None and connection.last_contact_at > last_contact_at:
                last_contact_at = connection.last_contact_at
                ticks = 0
            elif connection is None and (why := self._channel.why_unreachable):
                self._set_unready_reason(why)
            elif ticks >= SILENT_TICKS:
                self._set_unready_reason("The site is not responding.")

    async def _follow(self, connection: NodeConnection) -> None:
        while connection is self._channel.connection:
            try:
                await self._poll(connection)
            except (WaypostError, msgspec.MsgspecError) as error:
                if connection is self._channel.connection:
                    self._set_unready_reason(str(error))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll(self, connection: NodeConnection) -> None:
        """Fetch the remote node's status, and start the watch if no watch is running yet."""
        site = self.site
        requested_s = time.monotonic()
        status = wire.decode_status(await connection.request(wire.STATUS))
        await self._applied()
        if connection is not self._channel.connection:
            return

        # The time at which the remote node was last known to be in sync with its cluster.
        current_at_s = requested_s - status.age_ms / 1000
        if self._watch_id == _NO_WATCH and self._is_recent_enough(status, current_at_s):
            self._start_watch(connection, current_at_s)

        # A node on a slow etcd has old data too, but it still accepts writes.
        if status.age_ms > CUT_OFF_MS and not status.writable:
            self._set_unready_reason(f"The site's node {status.node} has lost quorum.")
            self._channel.leave()
        elif connection is self._watching and not self._updater.is_receiving_snapshot:
            site.current_at_s = max(site.current_at_s, current_at_s)
            self._set_unready_reason("")
            if self._updater.are_held_updates_due():
                self._queue.put_nowait(self._updater.apply_held)

    def _is_recent_enough(self, status: NodeStatus, current_at_s: float) -> bool:
        """Return True if a snapshot from the remote node may replace the replica."""
        site = self.site
        # The first copy must come from a node with a quorum. Local clients may have cached a newer
        # state of the site before this node started.
        is_first_copy = not site.cluster
        if is_first_copy and status.age_ms > CUT_OFF_MS:
            return False

        has_other_cluster_id = not is_first_copy and status.cluster != site.cluster
        if status.revision < site.revision or has_other_cluster_id:
            # Either this remote node is outdated, or the site was restored from a backup. Assume a
            # restore if the node was in sync with its cluster after the replica's last change.
            return current_at_s >= self._updater.changed_at_s
        return True

    def _start_watch(self, connection: NodeConnection, current_at_s: float) -> None:
        """Request the instances and rules of all services."""
        self._watch_id = connection.next_id()
        self._watched_at_s = current_at_s
        self._updater.begin_watch()
        watch = wire.Watch("", partial=True, rule=True)
        connection.send_frame(wire.WATCH, self._watch_id, wire.encode(watch))

    def _set_unready_reason(self, unready_reason: str) -> None:
        """Record why the link is down, or that it is up if the reason is empty. Log a change."""
        has_changed = bool(unready_reason) != bool(self.site.unready_reason)
        is_news = has_changed or not self.was_attempted.is_set()

        self.site.set_unready_reason(unready_reason)
        self.was_attempted.set()
        if is_news and unready_reason:
            log.warning("%s", self.site.warning())
        elif is_news:
            log.info("The link to site %s is up.", self.site.name)

    async def _catch_up(self) -> None:
        """Wait until the replica has all writes that the remote site has acknowledged."""
        site = self.site
        connection = self._watching
        if connection is None or site.unready_reason:
            raise TooStale(site.warning())

        # This read is only a barrier. Query a service that is already replicated here, so the token
        # is known to have access, and use a narrow filter to keep the response small.
        name = next(iter(site.catalog.services.by_name), site.name)
        read = wire.Resolve(name, Query("starting"), "linearizable")

        try:
            async with asyncio.timeout(CATCH_UP_S):
                await connection.request(wire.RESOLVE, wire.encode(read))
                # The remote node delays sending changes while its send buffer is full. Wait until
                # any delayed changes have arrived too.
                await connection.fence()
                await self._applied()
                while self._updater.is_receiving_snapshot:
                    await connection.fence()
                await self._applied()
        except (TimeoutError, WaypostError):
            raise TooStale(
                f"Site {site.name} did not confirm that the local copy is current. Try again, or "
                "use the default consistency."
            ) from None

    # The watch

    def _enqueue(self, connection: NodeConnection, kind: int, watch_id: int, body: bytes) -> None:
        if self._queue.qsize() >= QUEUED_MAX:
            connection.abort("The site sends changes faster than this node can apply them.")
        else:
            self._queue.put_nowait(partial(self._take, connection, kind, watch_id, body))

    async def _applied(self) -> None:
        """Wait until all events received so far have been applied to the local replica."""
        reached = asyncio.Event()
        self._queue.put_nowait(reached)
        await reached.wait()

    async def _work(self) -> None:
        """Run the queued steps forever, and let other tasks run from time to time."""
        async for _ in cooperatively(itertools.count()):
            step = await self._queue.get()
            if isinstance(step, asyncio.Event):
                step.set()
                continue
            try:
                await step()
            except Exception:
                log.exception("Failed to apply an event from site %s.", self.site.name)
                self._watch_id = _REFUSED
                if self._channel.connection is not None:
                    self._channel.connection.abort("The link needs a new snapshot.")

    async def _take(
        self, connection: NodeConnection, kind: int, watch_id: int, body: bytes
    ) -> None:
        """Handle one event of a watch."""
        if watch_id != self._watch_id:
            return

        if kind == wire.RULES:
            self._updater.add_rules(wire.decode_rules(body))
        elif kind == wire.SNAPSHOT:
            snapshot = wire.decode_snapshot(body)
            self._updater.add_snapshot_part(snapshot.records)
            if not snapshot.more:
                await self._finish_snapshot(connection, snapshot.revision)
        elif kind == wire.CHANGES:
            await self._updater.apply_changes(wire.decode_changes(body))
        elif kind == wire.BOOKMARK:
            await self._updater.advance_to(wire.decode_number(body))
        elif kind == wire.CONFIRM:
            self._loop.call_later(CONFIRM_AFTER_S, connection.send_frame, wire.SEEN, watch_id, body)
        elif kind == wire.FAULT:
            self._watch_id = _NO_WATCH
            self._watching = None
            self._set_unready_reason(str(error_of(wire.decode_fault(body))))

    async def _finish_snapshot(self, connection: NodeConnection, revision: Revision) -> None:
        """Replace the replica with the complete snapshot, unless it is from the wrong cluster."""
        site = self.site
        cluster = connection.welcome.cluster
        why = self._why_duplicate(site, cluster)
        if why:
            self._updater.discard_snapshot()
            connection.send_frame(wire.UNWATCH, self._watch_id)
            self._watch_id = _REFUSED
            self._set_unready_reason(why)
            return

        is_first = not site.cluster
        self.cluster = cluster
        if not is_first and cluster != site.cluster:
            self._updater.begin_hold()  # The site was recreated or restored.
        await self._updater.apply_snapshot(revision)

        site.cluster = cluster
        self._watching = connection
        site.current_at_s = max(site.current_at_s, self._watched_at_s)
        if site.age_ms <= CUT_OFF_MS:
            self._set_unready_reason("")
        if is_first:
            site.notify(())
