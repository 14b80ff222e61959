"""Replicate the instances and routing rules of the remote sites, as a read-only client of each.

Every node has its own link to each site, so no leader is required. Each connection starts with a
snapshot, because the token's grants may have changed. The link polls the remote node's status
several times per second. A status response arrives after all earlier changes, so it gives an upper
bound on the age of the replica.

Events are queued, and ``site_updates`` applies them in chunks. When a link recovers, all local
nodes receive a snapshot simultaneously, and blocking their event loops to apply it would cause a
leader election.

Invariants: A service changes only by complete revisions and is never emptied because a link is
down. No two links copy the same cluster.
"""

import asyncio
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.silence import silence_timeout
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.wire import NodeStatus
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, error_of
from waypost._client.settings.options import ConnectOptions
from waypost._server.cluster.site_updates import SiteUpdater
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.registry.node import Node
from waypost._server.registry.sites.all_sites import Sites
from waypost._server.registry.sites.site import Site
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import Invalid, TooStale, WaypostError
from waypost.model import Query, Revision

Step = Callable[[], Awaitable[None]]

log = logging.getLogger("waypost.cluster.sites")

# How often the remote node's status is polled. Each poll confirms that the replica is up to date,
# so the replica is typically at most one interval behind the remote site.
POLL_INTERVAL_S: Final = 0.25

# The remote site is considered down after this many poll intervals without data, which tolerates a
# brief network outage. The link counts intervals instead of seconds, so that a stall of the local
# event loop is not mistaken for an outage.
SILENT_TICKS: Final = 6

# The delay before this node confirms a change to the remote site. When the remote site drains an
# instance, it requests this confirmation. The delay gives local consumers time to receive the
# change first.
CONFIRM_AFTER_S: Final = 0.1

# The timeout for a linearizable read at the remote site. It allows for several round trips over a
# wide-area network.
CATCH_UP_S: Final = 3.0

# The maximum number of events from the remote site that may be waiting to be applied. If the queue
# reaches this size, the link reconnects and fetches a new snapshot, which bounds memory use.
QUEUED_MAX: Final = 20_000

_NOT_RESPONDING: Final = "The site is not responding."

_NO_WATCH: Final = 0  # The watch id while no watch is running. The next poll may start one.
_REFUSED: Final = -1  # The watch id once no further watch may start on the current connection.

# How long startup waits for a site that responds to begin its first snapshot. A site without a
# quorum may never begin.
START_S: Final = 10.0


class StepQueue:
    """Runs steps one at a time. If a step fails, ``on_error`` is called and the next step runs."""

    def __init__(self, *, on_error: Callable[[Exception], None]) -> None:
        self._on_error = on_error

        # The steps, and the events of `wait_for_queued`, which are set when their turn comes.
        self._queue: asyncio.Queue[Step | asyncio.Event] = asyncio.Queue()

    def __len__(self) -> int:
        return self._queue.qsize()

    def put(self, step: Step) -> None:
        self._queue.put_nowait(step)

    async def wait_for_queued(self) -> None:
        """Wait until all steps that have been queued so far have run."""
        reached = asyncio.Event()
        self._queue.put_nowait(reached)
        await reached.wait()

    async def run(self) -> None:
        """Run the queued steps forever, and let other tasks run from time to time."""
        async for _ in cooperatively(itertools.count()):
            step = await self._queue.get()
            if isinstance(step, asyncio.Event):
                step.set()
                continue
            try:
                await step()
            except Exception as error:  # noqa: BLE001 - ``on_error`` handles every failure
                self._on_error(error)


class SiteLink:
    """Replicates one remote site through a connection to any of its reachable nodes.

    The remote node sends a snapshot and then changes, as for any watch. Each new connection passes
    through these states:

    1. Polling: ``_watch_id`` is ``_NO_WATCH``. ``_poll`` starts a watch as soon as the remote
       node's data is recent enough.
    2. Copying: ``_watch_id`` is the id of the watch, and the parts of the snapshot arrive.
    3. Following: the snapshot has been applied, and ``_followed_connection`` is this connection.

    If the remote node ends the watch with an error, the connection returns to polling. If the
    snapshot comes from the wrong cluster or an event cannot be applied, ``_watch_id`` is
    ``_REFUSED`` until the next connection.

    The link is up while ``site.unready_reason`` is empty. Only a connection that is following can
    clear that reason. An error, a lost quorum or silence sets it in any state.
    """

    def __init__(self, name: str, address: str, why_duplicate: Callable[[Site, str], str]) -> None:
        """Create the link. ``why_duplicate`` returns an error message for a cluster id in use."""
        registry = parse_connection_string(address)
        self.site = Site(name, ",".join(map(str, registry.addresses)), self._catch_up)

        # The id of the remote cluster that no other link may replicate, or "" at first.
        self.claimed_cluster = ""

        self._was_attempted = asyncio.Event()  # Set once the link has first come up or failed.
        self._why_duplicate = why_duplicate
        self._channel = Channel(ConnectOptions(addresses=registry.addresses, registry=registry))
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()

        # The connection that delivered the latest snapshot and now delivers the changes.
        self._followed_connection: NodeConnection | None = None

        # The id of the current watch, or else `_NO_WATCH` or `_REFUSED`.
        self._watch_id = _NO_WATCH

        # A time at which the data in the current watch's snapshot was up to date.
        self._snapshot_in_sync_at_s = 0.0

        self._updater = SiteUpdater(self.site)

        # The tasks that run for as long as the link is open.
        self.workers: list[asyncio.Task[None]] = []

        # The changes to the replica that are waiting to be applied in order.
        self._steps = StepQueue(on_error=self._abort_after_error)

    def open(self) -> None:
        self._channel.open(self)
        self.workers = [
            asyncio.create_task(worker) for worker in (self._notice_silence(), self._steps.run())
        ]
        self._tasks.update(self.workers)

    async def close(self) -> None:
        await self._channel.close()
        await cancel_all(self._tasks)

    async def wait_for_first_copy(self) -> None:
        """Wait until the link is up or has failed, or until the site has sent no copy in time."""
        while True:
            try:
                async with silence_timeout(START_S):
                    await self._was_attempted.wait()
                return
            except TimeoutError:
                if not self._updater.is_receiving_snapshot:
                    return

    # Channel callbacks

    def connected(self, connection: NodeConnection) -> None:
        self._watch_id = _NO_WATCH
        connection.on_event = partial(self._enqueue, connection)
        task = asyncio.create_task(self._keep_polling(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def disconnected(self) -> None:
        """Ignore the disconnect, because the channel may soon reconnect to another remote node."""

    # Link health

    async def _notice_silence(self) -> None:
        """Mark the site as unready whenever it is unreachable or has stopped sending data."""
        await self._wait_for_first_connection()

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
                self._set_unready_reason(_NOT_RESPONDING)

    async def _wait_for_first_connection(self) -> None:
        """Wait for as long as the site responds, because connecting takes several round trips."""
        try:
            async with self._channel.unless_silent():
                await self._channel.connected(give_up="always")
        except TimeoutError:
            self._set_unready_reason(_NOT_RESPONDING)
        except WaypostError as error:
            self._set_unready_reason(self._channel.why_unreachable or str(error))

    async def _keep_polling(self, connection: NodeConnection) -> None:
        """Poll the remote node until the channel drops the connection."""
        while connection is self._channel.connection:
            try:
                await self._poll(connection)
            except (WaypostError, *UNDECODABLE) as error:
                if connection is self._channel.connection:
                    self._set_unready_reason(str(error))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll(self, connection: NodeConnection) -> None:
        """Fetch the remote node's status, and start the watch if no watch is running yet."""
        site = self.site
        requested_s = time.monotonic()
        status = wire.decode_status(await connection.request(wire.STATUS))
        await self._steps.wait_for_queued()
        if connection is not self._channel.connection:
            return

        # The time at which the remote node was last known to be in sync with its cluster.
        remote_in_sync_at_s = requested_s - status.age_ms / 1000
        if self._watch_id == _NO_WATCH and self._is_recent_enough(status, remote_in_sync_at_s):
            self._start_watch(connection, remote_in_sync_at_s)

        # Old data alone does not prove a lost quorum, because the node's etcd may only be slow.
        has_lost_quorum = status.age_ms > CUT_OFF_MS and not status.writable
        if has_lost_quorum:
            self._set_unready_reason(f"The site's node {status.node} has lost quorum.")
            self._channel.leave()
        elif connection is self._followed_connection and not self._updater.is_receiving_snapshot:
            site.current_at_s = max(site.current_at_s, remote_in_sync_at_s)
            self._set_unready_reason("")
            if self._updater.are_held_updates_due():
                # Apply what has been held back since a restore (see ``_finish_snapshot``).
                self._steps.put(self._updater.apply_held)

    def _is_recent_enough(self, status: NodeStatus, remote_in_sync_at_s: float) -> bool:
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
            return remote_in_sync_at_s >= self._updater.changed_at_s
        return True

    def _start_watch(self, connection: NodeConnection, remote_in_sync_at_s: float) -> None:
        """Request the instances and rules of all services."""
        self._watch_id = connection.next_id()
        self._snapshot_in_sync_at_s = remote_in_sync_at_s
        self._updater.begin_watch()
        watch = wire.Watch("", partial=True, rule=True)
        connection.send_frame(wire.WATCH, self._watch_id, wire.encode(watch))

    def _set_unready_reason(self, unready_reason: str) -> None:
        """Record why the link is down, or that it is up if the reason is empty. Log a change."""
        has_changed = bool(unready_reason) != bool(self.site.unready_reason)
        is_news = has_changed or not self._was_attempted.is_set()

        self.site.set_unready_reason(unready_reason)
        self._was_attempted.set()
        if is_news and unready_reason:
            log.warning("%s", self.site.warning())
        elif is_news:
            log.info("The link to site %s is up.", self.site.name)

    async def _catch_up(self) -> None:
        """Wait until the replica has all writes that the remote site has acknowledged."""
        site = self.site
        connection = self._followed_connection
        if connection is None or site.unready_reason:
            raise TooStale(site.warning())

        # This read is only a barrier. Query a service that is already replicated here, so the token
        # is known to have access, and use a narrow filter to keep the response small.
        name = next(iter(site.catalog.services.by_name), site.name)
        read = wire.Resolve(name, Query("starting"), "linearizable")

        try:
            async with asyncio.timeout(CATCH_UP_S):
                await connection.request(wire.RESOLVE, wire.encode(read))
                await self._receive_delayed_changes(connection)
        except TimeoutError, WaypostError:
            raise TooStale(
                f"Site {site.name} did not confirm that the local copy is current. Try again, or "
                "use the default consistency."
            ) from None

    async def _receive_delayed_changes(self, connection: NodeConnection) -> None:
        """Wait for the changes that the remote node delayed while its send buffer was full."""
        await connection.fence()  # One round trip, after which all earlier frames have arrived.
        await self._steps.wait_for_queued()

        # If those frames began a snapshot, wait for its other parts, and then until it is applied.
        while self._updater.is_receiving_snapshot:
            await connection.fence()
        await self._steps.wait_for_queued()

    # The watch

    def _enqueue(self, connection: NodeConnection, kind: int, watch_id: int, body: bytes) -> None:
        if len(self._steps) >= QUEUED_MAX:
            connection.abort("The site sends changes faster than this node can apply them.")
        else:
            self._steps.put(partial(self._handle_event, connection, kind, watch_id, body))

    def _abort_after_error(self, error: Exception) -> None:
        """Drop the connection after a step has failed, so that the link gets a new snapshot."""
        log.error("Failed to apply an event from site %s.", self.site.name, exc_info=error)
        self._watch_id = _REFUSED
        if self._channel.connection is not None:
            self._channel.connection.abort("The link needs a new snapshot.")

    async def _handle_event(
        self, connection: NodeConnection, kind: int, watch_id: int, body: bytes
    ) -> None:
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
            self._followed_connection = None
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
        # Claim the cluster before the await below, so that the duplicate check of another link sees
        # it. ``site.cluster`` describes the replica, so it changes only after the await.
        self.claimed_cluster = cluster
        if not is_first and cluster != site.cluster:
            # The site was recreated or restored, so its snapshot may lack running instances. Hold
            # back their removal until their providers have had time to register again.
            self._updater.begin_hold()
        await self._updater.apply_snapshot(revision)

        site.cluster = cluster
        self._followed_connection = connection
        site.current_at_s = max(site.current_at_s, self._snapshot_in_sync_at_s)
        if site.age_ms <= CUT_OFF_MS:
            self._set_unready_reason("")
        if is_first:
            site.notify(())


class SiteLinks:
    def __init__(self, addresses: Mapping[str, str]) -> None:
        """Create a link for each remote site.

        ``addresses`` has the connection string of each site, by name.
        """
        self._own_cluster = ""
        self._links = [
            SiteLink(name, address, self._why_duplicate) for name, address in addresses.items()
        ]
        self.sites = [link.site for link in self._links]

    async def open(self) -> None:
        """Connect to the remote sites, and wait until each site is replicated or is unreachable."""
        for link in self._links:
            link.open()
        await asyncio.gather(*(link.wait_for_first_copy() for link in self._links))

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
            link.claimed_cluster: f"site {link.site.name}"
            for link in self._links
            if link.site is not site
        }
        other_site = "this site" if cluster == self._own_cluster else taken.get(cluster)
        if not other_site:
            return ""
        return f"The address of site {site.name} points to {other_site}. Correct the --site option."
