"""Open, authorize and close the watches of one native connection.

A watch covers one service, or all of them (``ALL``, the empty name). The client *confirms* the
revisions that it has applied, so that a drain can wait until no client uses the drained instance.
A principal is *limited* if its grants restrict what it may read.
"""

from functools import partial

from waypost._protocol.native import wire
from waypost._protocol.reports.traffic import CONSUMER_CHARS_MAX
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.api.native.session import ConnectionSession
from waypost._server.api.native.watch import NativeWatch
from waypost._server.catalog.denials import denied_lookup
from waypost._server.catalog.request_permissions import may_request
from waypost._server.catalog.service_access import may_see_namespace
from waypost._server.features.container import Features
from waypost._server.registry.auth.limits import Usage
from waypost._server.registry.auth.principals import (
    Principal,
    identity_grants,
    identity_name,
    identity_usage,
)
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.node import Node
from waypost._server.registry.reads.watcher import ALL, WatchOptions
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import Invalid, Overloaded, Unavailable
from waypost.model import validate_service


class NativeWatches:
    """The open watches of one connection, keyed by watch id."""

    __slots__ = (
        "_connection",
        "_features",
        "_is_catching_up",
        "_node",
        "_open",
        "_opened_ns",
        "_session",
        "_usage",
        "_was_limited",
    )

    def __init__(
        self,
        connection: FramedConnection,
        session: ConnectionSession,
        node: Node,
        features: Features,
    ) -> None:
        self._features = features
        self._connection = connection
        self._session = session
        self._node = node
        self._open: dict[int, NativeWatch] = {}
        self._opened_ns = node.clock()
        self._usage: Usage | None = None
        """The counters that the watches count toward, or None if the client has no limits."""
        self._was_limited = False
        """True if the client's grants restricted its reads when the latest watch began."""
        self._is_catching_up = False
        """True while a call of ``catch_up`` is scheduled."""

    def poll_confirmations(self) -> bool:
        """Ask the client to confirm all updates that were sent. Return True if it has done so."""
        for native in self._open.values():
            native.watcher.request_confirmation()
        return all(native.watcher.seen >= native.watcher.sent for native in self._open.values())

    def reconsider(self, principal: Principal, reads: ReadView) -> None:
        """Recheck the open watches after the client's permissions may have changed.

        Raise ``Denied`` or ``Unavailable`` if any watch is affected.
        """
        has_watches_across_sites = self._open and reads.site_names
        if has_watches_across_sites and self._was_limited != principal.is_limited:
            raise Unavailable(
                "The registry's authentication mode has changed. Reconnect to continue watching."
            )

        for native in self._open.values():
            if native.grants is None:
                _require_watching(reads, principal, native.watcher.service)
            elif native.grants != principal.identity.grants or not principal.is_limited:
                # The watch is filtered by grants that no longer apply, so it must restart.
                raise Unavailable(
                    "The grants of this client have changed. Reconnect to continue watching."
                )
            native.watcher.sees_by = principal.sees_authors(native.watcher.service)

    def begin(
        self, watch_id: int, watch: wire.Watch, principal: Principal | None, reads: ReadView
    ) -> None:
        """Open a watch, and send either a snapshot or the changes that the client has missed."""
        service = watch.service if watch.service == ALL else validate_service(watch.service)
        limited = principal if principal is not None and principal.is_limited else None
        self._was_limited = limited is not None

        # A partial watch gets those services that the client may see, instead of being denied.
        is_partial = service == ALL and (watch.partial or _sees_own_namespace(limited))
        if not is_partial:
            _require_watching(reads, principal, service)

        self._node.admit("watch")
        since = self._resume_at(watch)

        # If this node lacks the data of another site, a new client would start without that site's
        # instances, and a client that already has such instances would drop them.
        needs_all_sites = watch.holds_other_sites or not watch.since
        if service != ALL and needs_all_sites:
            _require_sites(reads.across_sites(), service, watch)

        self._require_room(watch_id)

        usage = identity_usage(principal)
        self._usage = usage
        size = len(service.encode())
        self._connection.client_info.hold_watch(usage, size)

        rule_service = service if watch.rule else None
        # A watch of all services has only local instances, so it needs the local rules.
        watched = reads if service == ALL else reads.across_sites()
        native = NativeWatch(
            self._connection,
            watch_id,
            watched,
            rule_service,
            self._catch_up_soon,
            is_resumed=watch.since > 0,
        )
        self._open[watch_id] = native
        native.size = size
        if limited is not None and is_partial:
            native.grants = limited.identity.grants

        options = WatchOptions(
            confirms=True,
            send_request=native.send_request,
            sees_by=principal is not None and principal.sees_authors(service),
            may_be_ahead=bool(self._node.native_addresses),
            holds_other_sites=watch.holds_other_sites,
        )
        native.watcher = native.reads.begin_watch(service, native, since, options)

        if watch.weights:
            self._send_weights_if_allowed(native, service, limited)
        if watch.consumer and service != ALL:
            self._add_consumer(native, service, principal, watch.consumer)

    def _send_weights_if_allowed(
        self, native: NativeWatch, service: str, limited: Principal | None
    ) -> None:
        """Subscribe a watch to the weights that are computed from the load of the instances.

        This needs its own permission check. The name 'orders.b' can mean the service 'orders' at
        site b or the unrelated service 'orders.b'. A grant for 'orders' allows watching that name,
        but must not expose the load data of 'orders.b'.
        """
        if limited is None or may_request(limited.identity, wire.WATCH, service):
            self._features.load_rounds.listen(service, native.send_weights)

    def _add_consumer(
        self, native: NativeWatch, service: str, principal: Principal | None, claimed_name: str
    ) -> None:
        """List the client as a caller of the service, for diagnostics."""
        get_name = partial(self.consumer_name, principal, claimed_name[:CONSUMER_CHARS_MAX])
        native.consumer = Consumer(identity_name(principal), get_name, native.request_sample)
        self._node.observers.consumers.add(service, native.consumer)

    def _require_room(self, watch_id: int) -> None:
        """Raise an error if the id is in use, or if the connection has too many watches."""
        if watch_id in self._open:
            raise Invalid(
                f"A watch with id {watch_id} is already open. Use a different id.", field="id"
            )
        if len(self._open) >= wire.WATCHES_PER_CONNECTION_MAX:
            raise Overloaded(
                f"This connection already has {wire.WATCHES_PER_CONNECTION_MAX} open watches. Use "
                "a single watch for all services, or open another connection."
            )

    def _resume_at(self, watch: wire.Watch) -> int:
        """Return the revision after which a watch can resume, or 0 if it needs a snapshot.

        A watch cannot resume if the client saw its revision before this node started, but the node
        started with an older revision. The data directory may have been replaced with an old copy.
        In that case, the log has reused the client's revision for other changes.
        """
        startup = self._node.startup
        uptime_at_connect_ns = self._opened_ns - startup.started_ns
        was_seen_before_start = watch.since_age_ms * 1_000_000 > uptime_at_connect_ns
        if was_seen_before_start and watch.since > startup.revision:
            self._features.registry.rollback.note_client_revision(watch.since)
            return 0
        return watch.since

    def consumer_name(self, principal: Principal | None, claimed: str) -> str:
        """Return the client's first registered service, or else its identity or its own name."""
        session_id = self._session.id
        session = self._node.catalog.sessions.find(session_id) if session_id else None
        if session is not None and session.held:
            return session.held[0]  # The list alternates service names and instance ids.
        return identity_name(principal) or claimed[:CONSUMER_CHARS_MAX]

    def on_choice(self, watch_id: int, body: bytes) -> None:
        """Pass on the client's response to ``NativeWatch.request_sample``."""
        native = self._open.get(watch_id)
        if native is not None and native.consumer is not None:
            native.consumer.on_sample(body)

    def end(self, watch_id: int) -> None:
        """Close a watch. Unknown ids are ignored."""
        native = self._open.pop(watch_id, None)
        if native is not None:
            native.reads.end_watch(native.watcher)
            if native.consumer is not None:
                self._node.observers.consumers.remove(native.watcher.service, native.consumer)
            self._features.load_rounds.forget(native.watcher.service, native.send_weights)
            self._connection.client_info.release_watch(self._usage, native.size)
            # Both refer to the watch, and the cycles would delay freeing them.
            del native.watcher, native.consumer

    def on_seen(self, watch_id: int, body: bytes) -> None:
        """Record that the client has applied the watch's updates up to a revision.

        The body has the revision, either alone or with counts of the client's open connections.
        """
        seen = wire.decode_seen(body)
        connections: dict[str, int]
        if isinstance(seen, int):
            revision = seen
            connections = {}
        else:
            revision, connections = seen

        native = self._open.get(watch_id)
        if native is not None:
            native.reads.confirm_watch(
                native.watcher, min(revision, native.watcher.sent), connections
            )

    def catch_up(self) -> None:
        """Send pending updates for each watch until none are left or the write buffer is full."""
        self._is_catching_up = False
        for native in list(self._open.values()):
            if self._connection.is_slow:
                break
            if native.is_behind and not scheduler().has_time():
                self._catch_up_soon()
                break
            native.send_next_part()
            if not native.is_slow:
                native.reads.resume_watch(native.watcher)

    def _catch_up_soon(self) -> None:
        """Schedule ``catch_up`` for a later time slice."""
        if not self._is_catching_up:
            self._is_catching_up = True
            scheduler().defer(self.catch_up, account=self._connection.client_info.account)

    def end_all(self) -> None:
        """End all watches, because the connection has closed.

        If this node dropped the connection, the client may still be running and using its cached
        instances. A drain then keeps waiting for these watches.
        """
        for watch_id, native in list(self._open.items()):
            native.watcher.is_dropped = self._connection.client_info.is_dropped
            self.end(watch_id)


def _require_sites(reads: ReadView, name: str, watch: wire.Watch) -> None:
    """Raise ``MissingSites`` if the first snapshot would lack the instances of a missing site."""
    if watch.holds_other_sites or reads.catalog.service(name) is None:
        reads.require_sites(name, ages_ms=watch.site_ages_ms)


def _sees_own_namespace(principal: Principal | None) -> bool:
    """Return True if the principal may see the namespace that it belongs to."""
    grants = identity_grants(principal)
    return may_see_namespace(grants, grants.namespace)


def _require_watching(reads: ReadView, principal: Principal | None, name: str) -> None:
    """Raise ``Denied`` if the principal is not allowed to watch the named service."""
    if principal is not None and not reads.across_sites().catalog.shows(name):
        raise denied_lookup(principal.identity, name)
