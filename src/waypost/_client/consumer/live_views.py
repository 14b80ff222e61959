"""Owns the live views of one client, and passes the events of its connection to their watches.

All subscribers of a service share one ``LiveView``, and so one watch on the registry.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from waypost._base.os.safe_logging import SafeLogger
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.consumer.view_context import POLL, NodeProgress, ViewContext
from waypost._client.consumer.view_watch import ViewWatch
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.settings.namespace import DefaultNamespace
from waypost.model import Revision, ServiceName

log = SafeLogger("waypost.client")

# The delay before asking for the status of a node that has told its clients to leave. It is half of
# the longest interval between two status requests.
_POLL_AFTER_LEAVE_REQUEST_S: Final = POLL.cap_ms / 1000 / 2


class _Entry(msgspec.Struct, eq=False):
    """One view of the client, with its watch and the key under which it is stored."""

    key: str
    live_view: LiveView
    watch: ViewWatch
    # The name that the program used, in lowercase. It is kept while its namespace is uncertain, so
    # that the full name can be worked out again. Otherwise, it is "".
    short_name: str


class _SeenRevision(NamedTuple):
    """The highest revision that the client had seen when it connected to a node."""

    revision: Revision
    connected_at: float  # The event loop time of the connection.


class LiveViews:
    """All live views of one client.

    A view is stored under a key, which is normally the full name of its service, such as
    "prod/orders". Until the first connection, however, the client can only assume its default
    namespace. If it assumes "prod", the short name "orders" has the same full name as
    "prod/orders", but may yet turn out to mean "staging/orders". Each of the two names therefore
    needs its own view, and the later one gets its key from ``_duplicate_key``.
    """

    def __init__(self, channel: Channel, cache: ServiceCache, namespace: DefaultNamespace) -> None:
        self.namespace = namespace
        self.context = ViewContext(channel, cache, namespace)
        # Counts the open streams and tunnels to each draining instance of a view.
        self.connections_to_drained: Callable[[LiveView], dict[str, int]] = lambda _: {}
        # Returns whether the client watches keys, whose age also depends on the node's state.
        self.watches_keys: Callable[[], bool] = lambda: False

        self._entries: dict[str, _Entry] = {}

        # The active watches by their id on the current connection. Each `ViewWatch` adds and
        # removes itself. This class uses the ids to dispatch frames, and clears them when the
        # connection changes.
        self._active: dict[int, ViewWatch] = {}

        self._loop = asyncio.get_running_loop()
        # The revision that the node must reach, or else the registry has lost writes.
        self._seen_before: _SeenRevision | None = None

    @property
    def is_watching(self) -> bool:
        return bool(self._entries) or self.watches_keys()

    def _views(self) -> list[LiveView]:
        return [entry.live_view for entry in self._entries.values()]

    def _get(self, key: str) -> LiveView | None:
        entry = self._entries.get(key)
        return None if entry is None else entry.live_view

    def find(self, service: ServiceName) -> LiveView | None:
        """Return the view of a service, or None if there is no loaded view."""
        live_view = self._get(service)
        return live_view if live_view is not None and live_view.is_loaded else None

    def is_behind(self, service: ServiceName, revision: Revision) -> bool:
        """Return True if a connected view of the service has not yet received ``revision``."""
        for key in (service, ""):  # The view of all services includes this one.
            live_view = self._get(key)
            if live_view is not None and live_view.is_live and live_view.view.revision < revision:
                return True
        return False

    async def loaded(self) -> None:
        """Wait until the node has sent the state of every view whose watch is active."""
        for watch in list(self._active.values()):
            await watch.wait_until_loaded()

    def flush_refreshes(self) -> None:
        """Update all instance pools whose view has changed now, instead of when that is due."""
        for live_view in self._views():
            live_view.scheduler.flush()

    # Adding and removing views

    def follow(self, name: str) -> LiveView:
        """Return the view for a name in the program, and start watching it if necessary.

        An empty name stands for all services.
        """
        service = self.namespace.full_name(name) if name else ""
        may_be_renamed = name and not self.namespace.is_certain(name)
        short_name = name.lower() if may_be_renamed else ""

        key = service
        entry = self._entries.get(key)
        is_taken_by_other_name = entry is not None and entry.short_name != short_name
        if is_taken_by_other_name:
            key = _duplicate_key(service, short_name)
            entry = self._entries.get(key)

        if entry is None:
            entry = self._add(service, key, short_name)
        return entry.live_view

    def _add(self, service: ServiceName, key: str, short_name: str) -> _Entry:
        live_view = LiveView(service, self.context)
        watch = ViewWatch(
            live_view,
            self.context,
            active=self._active,
            connections_to_drained=self.connections_to_drained,
            on_unused=lambda: self._forget(entry),
        )
        entry: _Entry = _Entry(key, live_view, watch, short_name)
        self._entries[key] = entry

        watch.begin()
        self._poll_if_stale()
        return entry

    def qualify_again(self) -> None:
        """Correct the names and keys of the views, now that the default namespace is final."""
        entries = self._entries.values()
        self._entries = {}

        for number, entry in enumerate(entries):
            live_view = entry.live_view
            service = live_view.service
            if entry.short_name:
                service = self.namespace.full_name(entry.short_name)
                entry.short_name = ""

            # Two names may now mean the same service. Both views stay for their subscribers,
            # but ``follow`` returns only the first, so any unique key will do for the second.
            is_duplicate = service in self._entries
            entry.key = _duplicate_key(service, str(number)) if is_duplicate else service
            self._entries[entry.key] = entry

            if service != live_view.service:
                live_view.service = service
                live_view.unload()

    def forget_unused(self) -> None:
        """Remove the views without subscribers, except those that an outage makes irreplaceable."""
        for entry in list(self._entries.values()):
            if entry.live_view.is_replaceable and entry.live_view.subscribers.is_empty:
                self._forget(entry)

    def _forget(self, entry: _Entry) -> None:
        del self._entries[entry.key]
        entry.watch.end()

    def close(self) -> None:
        """Close all watches, and wake any readers that are waiting for a change."""
        self.flush_refreshes()
        self.disconnected()
        for live_view in self._views():
            live_view.stop()
            for queue in list(live_view.subscribers.queues):
                queue.close()

        self._entries.clear()

    # Events of the connection

    def connected(self, connection: NodeConnection) -> None:
        """Resume all watches on a new connection."""
        self._checkpoint_ages()
        self._switch_to(connection)

        # The ids of watches are valid only on one connection, so no watch is active now.
        self._active.clear()
        for live_view in self._views():
            live_view.watch_id = 0
        self._begin_all()

    def _switch_to(self, connection: NodeConnection) -> None:
        """Stop listening to the previous connection and its node, and listen to the new ones."""
        context = self.context
        if context.connection is not None:
            context.connection.on_event = _ignore
        if context.node is not None:
            context.node.close()

        context.node = NodeProgress(connection, on_change=self._begin_all)
        self._seen_before = _SeenRevision(context.channel.seen, self._loop.time())
        context.connection = connection
        connection.on_event = self._take
        _poll_when_told_to_leave(connection, context.node)

    def disconnected(self) -> None:
        """Mark all views as disconnected. They keep their instances."""
        self._checkpoint_ages()
        if self.context.node is not None:
            self.context.node.close()
        self.context.connection = None

        self._active.clear()
        for live_view in self._views():
            live_view.watch_lost()
        self._update_can_report()

    def _take(self, kind: int, watch_id: int, body: bytes) -> None:
        watch = self._active.get(watch_id)
        connection = self.context.connection
        if watch is not None and connection is not None:  # Ignore watches that have ended.
            watch.take(connection.welcome.cluster, kind, body)

    def _checkpoint_ages(self) -> None:
        """Let each view record when it was last current.

        Call this before the connection changes, because that time depends on the last contact
        through the old connection.
        """
        for live_view in self._views():
            live_view.checkpoint()

    def _begin_all(self) -> None:
        """Start the watches that can start, after a connection or a status response of the node."""
        self._check_for_lost_writes()
        for entry in list(self._entries.values()):
            entry.watch.begin()
        self._poll_if_stale()
        self._update_can_report()

    def _check_for_lost_writes(self) -> None:
        """Accept a lower revision if the registry has lost writes that the client has seen.

        ``Channel.seen`` is the highest revision that the client has seen. Reads require at least
        that revision, so none could succeed after such a loss. A node with a lower revision may
        only be lagging, though. The loss is certain once the node reports that it had every
        committed write at a time after the client connected.
        """
        node = self.context.node
        seen = self._seen_before
        if node is None or seen is None or node.revision >= seen.revision:
            return

        may_be_lagging = node.current_at < seen.connected_at
        if may_be_lagging:
            node.poll()  # The node's status response leads to another call of this method.
            return

        log.warning("The registry went back from revision %d to %d.", seen.revision, node.revision)
        self.context.channel.seen = node.revision
        self._seen_before = None
        self.context.cache.forget_revisions()

    def _update_can_report(self) -> None:
        """Record whether the client's traffic reports reach a node that can act on them.

        The registry ends a failing rollout of a new version on the basis of these reports, so the
        instance pools of a service with a rollout must learn of a change.
        """
        context = self.context
        connection = context.connection
        accepts_reports = connection is not None and connection.welcome.traffic_ms > 0
        can_report = context.has_quorum and accepts_reports

        if can_report != context.can_report:
            context.can_report = can_report
            for live_view in self._views():
                live_view.refresh_rollout()

    def _poll_if_stale(self) -> None:
        node = self.context.node
        if node is not None and node.is_stale and self.is_watching:
            node.poll()


def _duplicate_key(service: ServiceName, suffix: str) -> str:
    """Return the key for a further view of a service. No service name contains a newline."""
    return f"{service}\n{suffix}"


def _poll_when_told_to_leave(connection: NodeConnection, node: NodeProgress) -> None:
    """Extend the connection's handler for a node's request that its clients move elsewhere.

    A node also sends that request when it loses its quorum. The client must know the node's status,
    in case it finds no better node and stays.
    """
    leave = connection.on_going

    def on_going() -> None:
        leave()
        node.poll(_POLL_AFTER_LEAVE_REQUEST_S)

    connection.on_going = on_going


def _ignore(kind: int, frame_id: int, body: bytes) -> None:
    """Discard an event from a connection that has been replaced."""
