"""Open, authorize and close the watches of one native connection.

A watch covers one service, or all of them (``ALL``, the empty name). The client *confirms* the
revisions that it has applied, so that a drain can wait until no client uses the drained instance.
A principal is *limited* if its grants restrict what it may read.
"""

from functools import partial

from waypost._protocol.access.identities import Grants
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
    """The open watches of one connection, keyed by watch id.

    A client's *request* (``wire.Watch``) opens a *watch* (``NativeWatch``), which sends the frames.
    The watch's ``watcher`` is its entry in the registry, which supplies the changes.
    """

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
        for watch in self._open.values():
            watch.watcher.request_confirmation()
        return all(watch.watcher.seen >= watch.watcher.sent for watch in self._open.values())

    def reconsider(self, principal: Principal, reads: ReadView) -> None:
        """Recheck the open watches after the client's permissions may have changed.

        Raise ``Denied`` or ``Unavailable`` if any watch is affected.
        """
        # With other sites, the service that a name such as "orders.b" means can change during a
        # watch. Whether the grants are then checked again was decided when the watch began.
        has_watches_across_sites = self._open and reads.site_names
        if has_watches_across_sites and self._was_limited != principal.is_limited:
            raise Unavailable(
                "The registry's authentication mode has changed. Reconnect to continue watching."
            )

        for watch in self._open.values():
            is_filtered = watch.filtering_grants is not None
            if not is_filtered:
                _require_watching(reads, principal, watch.watcher.service)
            elif watch.filtering_grants != principal.identity.grants or not principal.is_limited:
                # The watch is filtered by grants that no longer apply, so it must restart.
                raise Unavailable(
                    "The grants of this client have changed. Reconnect to continue watching."
                )
            watch.watcher.sees_by = principal.sees_authors(watch.watcher.service)

    def begin(
        self, watch_id: int, request: wire.Watch, principal: Principal | None, reads: ReadView
    ) -> None:
        """Open a watch, and send either a snapshot or the changes that the client has missed."""
        service = request.service if request.service == ALL else validate_service(request.service)
        self._was_limited = principal is not None and principal.is_limited
        filtering_grants = _authorize(request, service, principal, reads)
        self._node.admit("watch")
        since = self._resume_at(request)
        if service != ALL:
            _require_sites(request, service, reads)
        self._require_room(watch_id)

        watch = self._add_watch(watch_id, request, service, principal, reads)
        watch.filtering_grants = filtering_grants
        options = WatchOptions(
            confirms=True,
            send_request=watch.request_confirmation,
            sees_by=None if principal is None else principal.sees_authors(service),
            may_be_ahead=bool(self._node.native_addresses),
            holds_other_sites=request.holds_other_sites,
        )
        watch.watcher = watch.reads.begin_watch(service, watch, since, options)

        if request.weights:
            self._send_weights_if_allowed(watch, service, principal)
        if request.consumer and service != ALL:
            self._add_consumer(watch, service, principal, request.consumer)

    def _add_watch(
        self,
        watch_id: int,
        request: wire.Watch,
        service: str,
        principal: Principal | None,
        reads: ReadView,
    ) -> NativeWatch:
        """Create a watch that is not started yet, and count it toward the client's limits."""
        self._usage = identity_usage(principal)
        size = len(service.encode())
        self._connection.client_info.hold_watch(self._usage, size)

        # A watch of all services has only local instances, so it needs the local rules.
        view = reads if service == ALL else reads.across_sites()
        watch = NativeWatch(
            self._connection,
            watch_id,
            view,
            service,
            self._catch_up_soon,
            wants_rules=request.rule,
            is_resumed=request.since > 0,
        )
        watch.size = size
        self._open[watch_id] = watch
        return watch

    def _send_weights_if_allowed(
        self, watch: NativeWatch, service: str, principal: Principal | None
    ) -> None:
        """Subscribe a watch to the weights that are computed from the load of the instances.

        This needs its own permission check. The name 'orders.b' can mean the service 'orders' at
        site b or the unrelated service 'orders.b'. A grant for 'orders' allows watching that name,
        but must not expose the load data of 'orders.b'.
        """
        is_allowed = (
            principal is None
            or not principal.is_limited
            or may_request(principal.identity, wire.WATCH, service)
        )
        if is_allowed:
            self._features.load_rounds.listen(service, watch.send_weights)

    def _add_consumer(
        self, watch: NativeWatch, service: str, principal: Principal | None, claimed_name: str
    ) -> None:
        """List the client as a caller of the service, for diagnostics."""
        get_name = partial(self.consumer_name, principal, claimed_name[:CONSUMER_CHARS_MAX])
        watch.consumer = Consumer(identity_name(principal), get_name, watch.request_sample)
        self._node.observers.consumers.add(service, watch.consumer)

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

    def _resume_at(self, request: wire.Watch) -> int:
        """Return the revision after which a watch can resume, or 0 if it needs a snapshot.

        A watch cannot resume if the client saw its revision before this node started, but the node
        started with an older revision. The data directory may have been replaced with an old copy.
        In that case, the log has reused the client's revision for other changes.
        """
        startup = self._node.startup
        uptime_at_connect_ns = self._opened_ns - startup.started_ns
        was_seen_before_start = request.since_age_ms * 1_000_000 > uptime_at_connect_ns
        if was_seen_before_start and request.since > startup.revision:
            self._features.registry.rollback.note_client_revision(request.since)
            return 0
        return request.since

    def consumer_name(self, principal: Principal | None, claimed: str) -> str:
        """Return the client's first registered service, or else its identity or its own name."""
        session_id = self._session.id
        session = self._node.catalog.sessions.find(session_id) if session_id else None
        if session is not None and session.held:
            return session.held[0]  # The list alternates service names and instance ids.
        return identity_name(principal) or claimed[:CONSUMER_CHARS_MAX]

    def on_choice(self, watch_id: int, body: bytes) -> None:
        """Pass on the client's response to ``NativeWatch.request_sample``."""
        watch = self._open.get(watch_id)
        if watch is not None and watch.consumer is not None:
            watch.consumer.on_sample(body)

    def end(self, watch_id: int) -> None:
        """Close a watch. Unknown ids are ignored."""
        watch = self._open.pop(watch_id, None)
        if watch is not None:
            watch.reads.end_watch(watch.watcher)
            if watch.consumer is not None:
                self._node.observers.consumers.remove(watch.watcher.service, watch.consumer)
            self._features.load_rounds.forget(watch.watcher.service, watch.send_weights)
            self._connection.client_info.release_watch(self._usage, watch.size)
            # Both refer to the watch, and the cycles would delay freeing them.
            del watch.watcher, watch.consumer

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

        watch = self._open.get(watch_id)
        if watch is not None:
            watch.reads.confirm_watch(watch.watcher, min(revision, watch.watcher.sent), connections)

    def catch_up(self) -> None:
        """Send pending updates for each watch until none are left or the write buffer is full."""
        self._is_catching_up = False
        for watch in list(self._open.values()):
            is_write_buffer_full = self._connection.is_slow
            if is_write_buffer_full:
                break
            has_unsent_updates = watch.is_behind
            if has_unsent_updates and not scheduler().has_time():
                self._catch_up_soon()
                break

            watch.send_next_part()
            # The changes follow once the snapshot is complete and the write buffer has room.
            if not watch.is_slow:
                watch.reads.resume_watch(watch.watcher)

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
        for watch_id, watch in list(self._open.items()):
            watch.watcher.is_dropped = self._connection.client_info.is_dropped
            self.end(watch_id)


def _authorize(
    request: wire.Watch, service: str, principal: Principal | None, reads: ReadView
) -> Grants | None:
    """Check that a watch is allowed. Return the grants that filter it, or None if none do.

    A *partial* watch of all services is never denied. It gets the services that the client may see.
    """
    limited = principal if principal is not None and principal.is_limited else None
    is_partial = service == ALL and (request.partial or _sees_own_namespace(limited))
    if not is_partial:
        _require_watching(reads, principal, service)
        return None
    return None if limited is None else limited.identity.grants


def _require_sites(request: wire.Watch, service: str, reads: ReadView) -> None:
    """Raise ``MissingSites`` if a watch needs the data of another site that this node lacks.

    A client that has instances of other sites would drop them, and a new client would wrongly learn
    that the service does not exist.
    """
    all_sites = reads.across_sites()
    is_new = not request.since
    if request.holds_other_sites or (is_new and all_sites.catalog.service(service) is None):
        all_sites.require_sites(service, ages_ms=request.site_ages_ms)


def _sees_own_namespace(principal: Principal | None) -> bool:
    """Return True if the principal may see the namespace that it belongs to."""
    grants = identity_grants(principal)
    return may_see_namespace(grants, grants.namespace)


def _require_watching(reads: ReadView, principal: Principal | None, name: str) -> None:
    """Raise ``Denied`` if the principal is not allowed to watch the named service."""
    if principal is not None and not reads.across_sites().catalog.shows(name):
        raise denied_lookup(principal.identity, name)
