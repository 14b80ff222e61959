"""The watch on the registry that keeps one ``LiveView`` up to date.

The node sends a snapshot of the service, and then its changes. After a reconnect, the watch resumes
from the last revision.

A view never goes back to an older state. If the node's revision is lower than that of the view or
the cache, the client therefore keeps its data, and polls the node's status. The wait ends in one of
two ways:

- The node reaches the client's revision.
- The node reports that it has every committed write, but its revision is still lower. The registry
  has then lost writes, and the view must start again from a snapshot.

When an instance is being drained, the node requests a confirmation. The client sends it once none
of its pools can pick that instance any more.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.native import wire
from waypost._client.balance.explanation import Choice
from waypost._client.consumer.cached_service import is_older, site_ages_ms
from waypost._client.consumer.consumer_name import own_name
from waypost._client.consumer.live_view import LiveView, StagedRouting
from waypost._client.consumer.view_context import NodeProgress, ViewContext
from waypost._client.link.connection import NodeConnection, error_of
from waypost.errors import Denied, WaypostError
from waypost.model import Record, Revision

log = SafeLogger("waypost.client")

# The delay before retrying a watch after a temporary error. The delay gives a leader election time
# to finish.
REWATCH_S: Final = 0.5

# The delay before retrying a denied watch, in case an admin has added the grant. The node records
# each denial, so the delay is longer than `REWATCH_S`.
DENIED_REWATCH_S: Final = 5.0

# The maximum number of candidate instances in a load-balancing report to the web console. The limit
# keeps the report small.
REPORTED_CANDIDATES_MAX: Final = 30

# The maximum length of a candidate's explanation, which keeps a load-balancing report small.
REPORTED_WHY_CHARS_MAX: Final = 200


class ViewWatch:
    """Starts the watch of a view, and handles the frames that the node sends on it.

    ``live_view`` stores the state of the watch, so that its subscribers can read it:

    - ``watch_id`` is not 0 while the watch is active. ``live_view.watch_lost()`` resets it, and
      also marks the data as no longer live.
    - ``error`` is set here if the registry rejects the watch. The next event clears it.

    ``begin`` is called again after every reconnect, status response of the node and retry delay. It
    starts no watch if the instances are static, the view has been stopped, the registry has
    rejected the watch, or the node is behind the client's data.
    """

    def __init__(
        self,
        live_view: LiveView,
        context: ViewContext,
        *,
        active: dict[int, ViewWatch],
        connections_to_drained: Callable[[LiveView], dict[str, int]],
        on_unused: Callable[[], None],
    ) -> None:
        """Attach to a view, without starting the watch.

        The watch enters itself in ``active``, by its id. It calls ``on_unused`` if it is active,
        but the view has no subscribers left.
        """
        self.live_view = live_view
        self._context = context
        self._active = active
        self._connections_to_drained = connections_to_drained
        self._on_unused = on_unused

        # Whether the registry has rejected the watch. Only a denial is retried later.
        self._is_rejected = False

        # The loop time since which the watch waits for its node to catch up, if it does.
        self._behind_since: float | None = None

        # The routing rules and call settings received so far. They apply with the next event.
        self._routing = StagedRouting()

        # The records of a multi-frame snapshot that have been received so far.
        self._snapshot_records: list[Record] = []

        # The revision whose confirmation the node has requested, or 0 if there is none.
        self._revision_to_confirm: Revision = 0

        # The id of the watch on which the node last asked for a load-balancing decision.
        self._sampling_watch_id = 0

        live_view.on_refreshed = self._after_refresh
        live_view.on_guess_changed = self._restart_if_active
        live_view.report_choice = self._report_choice

    # Starting and stopping

    def begin(self) -> None:
        """Start the watch on the current connection, unless it is active or cannot start yet."""
        live_view = self.live_view
        live_view.note_whether_current()  # The node may have lost or regained its quorum.

        if self._context.cache.is_static(live_view.service):
            self._load_static_instances()
            return

        live_view.is_static = False
        connection = self._context.connection
        if connection is None or live_view.watch_id or self._is_rejected or live_view.is_stopped:
            return

        node = self._context.node
        assert node is not None
        if self._is_node_behind(node):
            if self._behind_since is None:
                self._behind_since = asyncio.get_running_loop().time()
                live_view.load_from_cache()  # A view without data must be usable during the wait.

            has_lost_writes = node.current_at >= self._behind_since
            if not has_lost_writes:
                live_view.watch_lost()
                node.poll()  # The response leads to another call of this method.
                return
            live_view.view.roll_back()
        self._start(connection)

    def _is_node_behind(self, node: NodeProgress) -> bool:
        """Return True if watching on this node would replace the data with an older state."""
        # A node with a quorum normally resumes a watch correctly even if it lags, so no comparison
        # is needed. If it sends an old snapshot instead, ``_take_snapshot`` starts the wait.
        has_quorum = not node.is_stale
        can_resume = self.live_view.cached_revision == 0  # Data from the cache needs a snapshot.
        if has_quorum and can_resume and self._behind_since is None:
            return False

        entry = self.live_view.cached()
        return entry is not None and is_older(node.cluster, node.revision, node.as_of_ms, entry)

    def _load_static_instances(self) -> None:
        # Static instances are stored under full names, so the default namespace must be final.
        if not self.live_view.is_static and self._context.namespace.is_final:
            self.live_view.unload()
            self.live_view.load_from_cache()

    def _start(self, connection: NodeConnection) -> None:
        live_view = self.live_view
        self._snapshot_records = []
        self._behind_since = None
        self._revision_to_confirm = 0
        live_view.watch_id = connection.next_id()
        self._active[live_view.watch_id] = self

        since = live_view.view.resume_at(connection.welcome.cluster)
        if since:  # The watch resumes, so the routing stays until the node sends another.
            self._routing = StagedRouting(live_view.rule, live_view.calls)
        else:
            self._routing = StagedRouting()

        request = self._request(since, has_sites=bool(connection.welcome.sites))
        connection.send_frame(wire.WATCH, live_view.watch_id, wire.encode(request))

    def _request(self, since: Revision, *, has_sites: bool) -> wire.Watch:
        """Build the request to resume after ``since``, or to start with a snapshot if it is 0."""
        live_view = self.live_view
        since_age_ms = 0
        if since:
            # The age is at least 1, because 0 means that it is unknown.
            since_age_ms = max(1, time.time_ns() // 1_000_000 - live_view.checkpoint_ms)

        # ``since`` covers only the local site, so tell the node the age of the instances that the
        # client has cached from remote sites. A new watch on a node without such sites skips that.
        remote_ages_ms = None
        if since or has_sites:
            remote_ages_ms = site_ages_ms(live_view.cached())
        has_remote_instances = remote_ages_ms is not None

        consumer = "" if live_view.is_guess else own_name(self._context.namespace.name)

        return wire.Watch(
            live_view.service,
            since,
            weights=True,  # Also send the load-balancing weights.
            rule=True,  # Also send the routing rules.
            consumer=consumer,
            holds_other_sites=has_remote_instances,
            site_ages_ms=remote_ages_ms,
            since_age_ms=since_age_ms,
        )

    async def wait_until_loaded(self) -> None:
        """Wait until an active watch has received its first event, and all parts of a snapshot."""
        live_view = self.live_view
        while live_view.watch_id and (self._snapshot_records or not live_view.is_live):
            await live_view.subscribers.changed.wait()

    def _restart_if_active(self) -> None:
        if self.live_view.watch_id:
            self._unwatch()
            self.begin()

    def end(self) -> None:
        """Stop the watch permanently, and cache the instances for use during a later outage."""
        self.live_view.stop()
        self.live_view.save_before_removal()
        self._unwatch()

    def _unwatch(self) -> None:
        watch_id = self.live_view.watch_id
        self._active.pop(watch_id, None)
        if watch_id and self._context.connection is not None:
            self._context.connection.send_frame(wire.UNWATCH, watch_id)
        self.live_view.watch_lost()

    # Frames from the node

    def take(self, cluster: str, kind: int, body: bytes) -> None:
        live_view = self.live_view
        match kind:
            case wire.SNAPSHOT:
                self._take_snapshot(cluster, wire.decode_snapshot(body))
            case wire.CHANGES:
                changes = wire.decode_changes(body)
                live_view.apply_changes(changes.revision, changes.changes, self._routing)
            case wire.BOOKMARK:
                live_view.apply_changes(wire.decode_number(body), (), self._routing)
            case wire.CONFIRM:
                self._revision_to_confirm = wire.decode_number(body)
                self._confirm_if_applied()
            case wire.WHICH:
                live_view.is_choice_wanted = True
                self._sampling_watch_id = live_view.watch_id
            case wire.WEIGHTS:
                live_view.subscribers.weigh_pools(wire.decode_weights(body))
            case wire.RULE:
                self._routing.rule = wire.decode_rule(body)
            case wire.RULES:
                self._routing.rule_changes |= wire.decode_rules(body)
            case wire.CALLS:
                self._routing.calls = wire.decode_calls(body)
            case _:
                self._take_error(error_of(wire.decode_fault(body)))

    def _take_snapshot(self, cluster: str, snapshot: wire.Snapshot) -> None:
        """Collect one part of a snapshot, and apply the snapshot after its last part."""
        self._snapshot_records += snapshot.records
        if snapshot.more:
            return

        records = self._snapshot_records
        self._snapshot_records = []
        self.live_view.cached_revision = 0

        is_node_behind = snapshot.revision < self.live_view.view.resume_at(cluster)
        if is_node_behind:
            self._unwatch()
            # Discard the snapshot. ``begin`` watches again as soon as the node has caught up.
            self._behind_since = asyncio.get_running_loop().time()
            self.begin()
        else:
            self.live_view.apply_snapshot(cluster, snapshot.revision, records, self._routing)

    def _take_error(self, error: WaypostError) -> None:
        """Handle an error that has ended the watch, and schedule a retry if one can succeed."""
        live_view = self.live_view
        del self._active[live_view.watch_id]
        live_view.watch_id = 0

        if isinstance(error, MissingSites):  # This error is retryable, and so is retried below.
            live_view.watch_lost()
            live_view.apply_missing_sites(error)

        if error.retryable:
            live_view.retried_error = error
            log.info("watching %r: %s", live_view.service, error)
            asyncio.get_running_loop().call_later(REWATCH_S, self.begin)
            return

        live_view.error = error
        self._is_rejected = True
        if isinstance(error, Denied):
            asyncio.get_running_loop().call_later(DENIED_REWATCH_S, self._retry_denied)
        live_view.subscribers.wake()

    def _retry_denied(self) -> None:
        self._is_rejected = False
        self.begin()

    # Frames to the node

    def _after_refresh(self) -> None:
        if not self.live_view.subscribers.is_empty:
            self._confirm_if_applied()
        elif self.live_view.watch_id:
            self._on_unused()

    def _confirm_if_applied(self) -> None:
        """Send the requested confirmation, unless a pool may still pick a drained instance."""
        watch_id = self.live_view.watch_id
        connection = self._context.connection
        if not self._revision_to_confirm or not watch_id or connection is None:
            return

        # If a refresh of the pools is about to run, ``_after_refresh`` calls this method again. A
        # refresh that is not urgent need not be awaited: the pools have then applied the changes
        # one by one, and have already stopped picking the drained instance.
        if self.live_view.scheduler.is_urgent:
            return

        open_connections = self._connections_to_drained(self.live_view)
        if open_connections:
            body = wire.encode((self._revision_to_confirm, open_connections))
        else:
            body = wire.encode(self._revision_to_confirm)
        connection.send_frame(wire.SEEN, watch_id, body)
        self._revision_to_confirm = 0

    def _report_choice(self, choice: Choice) -> None:
        """Send a load-balancing decision to the registry, unless the watch has restarted."""
        connection = self._context.connection
        if self.live_view.watch_id != self._sampling_watch_id or connection is None:
            return

        # The list is cut, so the candidates that explain the pick come first.
        ranked = sorted(
            choice.candidates,
            key=lambda each: (each != choice.chosen, each not in choice.compared, not each.why),
        )
        reported = tuple(
            replace(candidate, why=candidate.why[:REPORTED_WHY_CHARS_MAX])
            for candidate in ranked[:REPORTED_CANDIDATES_MAX]
        )
        omitted = len(ranked) - len(reported)
        body = wire.encode(replace(choice, candidates=reported, omitted=omitted))
        connection.send_frame(wire.CHOICE, self.live_view.watch_id, body)
