"""Owns the live views of one client, and passes the events of its connection to their watches.

All subscribers of a service share one ``LiveView``, and so one watch on the registry.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.node_progress import POLL, NodeProgress
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.consumer.view_context import ViewContext
from waypost._client.consumer.view_watch import ViewWatch
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.settings.namespace import DefaultNamespace
from waypost._os.safe_logging import SafeLogger
from waypost.model import Revision, ServiceName

log = SafeLogger("waypost.client")


class _SeenRevision(NamedTuple):
    """The highest revision that the client had seen when it connected to a node."""

    revision: Revision
    connected_at: float
    """The event loop time of the connection."""


class LiveViews:
    """All live views of one client.

    A view is stored under a key, which is normally the full name of its service. Two views can have
    the same full name, because the first connection can change the default namespace. Suppose that
    the client assumes the namespace "prod", and the program follows "orders" and "prod/orders".
    The first name may yet turn out to mean "staging/orders", so each name needs its own view. The
    earlier view gets the key "prod/orders", and the later one a key from ``_duplicate_key``.
    """

    def __init__(self, channel: Channel, cache: ServiceCache, namespace: DefaultNamespace) -> None:
        self.namespace = namespace
        self.context = ViewContext(channel, cache, namespace)
        self.connections_to_drained: Callable[[LiveView], dict[str, int]] = lambda _: {}
        """Counts the open streams and tunnels to each draining instance of a view."""

        self._watches: dict[str, ViewWatch] = {}
        """The watch of each view, by the view's key."""
        self._keys: dict[LiveView, str] = {}
        self._active: dict[int, ViewWatch] = {}
        """The active watches by their id on the current connection."""
        self._short_names: dict[LiveView, str] = {}
        """The name as the program wrote it, for each view whose full name may still change."""

        self._loop = asyncio.get_running_loop()
        self._seen_before: _SeenRevision | None = None
        """The revision that the node must reach, or else the registry has lost writes."""

    @property
    def is_watching(self) -> bool:
        """Whether the client has any view."""
        return bool(self._watches)

    def _views(self) -> list[LiveView]:
        return [watch.live_view for watch in self._watches.values()]

    def _get(self, key: str) -> LiveView | None:
        watch = self._watches.get(key)
        return None if watch is None else watch.live_view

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
        existing = self._get(key)
        if existing is not None and self._short_names.get(existing, "") != short_name:
            key = _duplicate_key(service, short_name)
            existing = self._get(key)
        if existing is not None:
            return existing

        live_view = LiveView(service, self.context)
        if short_name:
            self._short_names[live_view] = short_name
        self._start_watching(live_view, key)
        return live_view

    def _start_watching(self, live_view: LiveView, key: str) -> None:
        watch = ViewWatch(
            live_view,
            self.context,
            active=self._active,
            connections_to_drained=self.connections_to_drained,
            on_unused=lambda: self._forget(live_view),
        )
        self._store(watch, key)
        watch.begin()
        self._poll_if_stale()

    def _store(self, watch: ViewWatch, key: str) -> None:
        self._keys[watch.live_view] = key
        self._watches[key] = watch

    def qualify_again(self) -> None:
        """Correct the names of the views, now that the default namespace is final."""
        watches = self._watches.values()
        self._watches = {}

        for number, watch in enumerate(watches):
            live_view = watch.live_view
            short_name = self._short_names.pop(live_view, "")
            service = self.namespace.full_name(short_name) if short_name else live_view.service

            is_duplicate = service in self._watches
            self._store(watch, _duplicate_key(service, str(number)) if is_duplicate else service)
            if service != live_view.service:
                live_view.service = service
                live_view.unload()

    def forget_unused(self) -> None:
        """Remove all views that have no subscribers, including those of rejected watches."""
        for live_view in self._views():
            if live_view.is_replaceable and live_view.subscribers.is_empty:
                self._forget(live_view)

    def _forget(self, live_view: LiveView) -> None:
        key = self._keys.pop(live_view)
        self._short_names.pop(live_view, None)
        self._watches.pop(key).end()

    def close(self) -> None:
        """Close all watches, and wake any readers that are waiting for a change."""
        self.flush_refreshes()
        self.disconnected()
        for live_view in self._views():
            live_view.stop()
            for queue in list(live_view.subscribers.queues):
                queue.close()

        self._watches.clear()
        self._keys.clear()
        self._short_names.clear()

    # Events of the connection

    def connected(self, connection: NodeConnection) -> None:
        """Resume all watches on a new connection."""
        context = self.context
        self._note_time()
        if context.connection is not None:
            context.connection.on_event = _ignore
        if context.node is not None:
            context.node.close()

        context.node = NodeProgress(connection, on_change=self._begin_all)
        self._seen_before = _SeenRevision(context.channel.seen, self._loop.time())
        context.connection = connection
        connection.on_event = self._take
        _poll_when_told_to_leave(connection, context.node)

        self._active.clear()
        for live_view in self._views():
            live_view.watch_id = 0
        self._begin_all()

    def disconnected(self) -> None:
        """Mark all views as disconnected. They keep their instances."""
        self._note_time()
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

    def _note_time(self) -> None:
        for live_view in self._views():
            live_view.note_time()

    def _begin_all(self) -> None:
        """Start the watches that can start, after a connection or a status response of the node."""
        self._check_for_lost_writes()
        for watch in list(self._watches.values()):
            watch.begin()
        self._poll_if_stale()
        self._update_can_report()

    def _check_for_lost_writes(self) -> None:
        """Lower ``Channel.seen`` if the registry has lost that revision.

        Reads require at least that revision, so none of them could succeed. A node with a lower
        revision may only be lagging. The writes are lost if the node has also been current since
        the client connected.
        """
        node = self.context.node
        seen = self._seen_before
        if node is None or seen is None or node.revision >= seen.revision:
            return
        if node.current_at < seen.connected_at:
            node.poll()
            return

        log.warning("The registry went back from revision %d to %d.", seen.revision, node.revision)
        self.context.channel.seen = node.revision
        self._seen_before = None
        self.context.cache.forget_revisions()

    def _update_can_report(self) -> None:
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
        if node is not None and node.is_stale and self._watches:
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
        node.poll(POLL.cap_ms / 1000 / 2)

    connection.on_going = on_going


def _ignore(kind: int, frame_id: int, body: bytes) -> None:
    """Discard an event from a connection that has been replaced."""
