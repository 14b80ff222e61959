"""The state that all views of one client share, including how current the connected node is.

A node that has a quorum lags only briefly, so the client normally does not check. A node without a
quorum may be arbitrarily far behind, for example after a restart. The client then polls the node's
status until the node is current again.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from waypost._base.net.backoff import Backoff
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.native import wire
from waypost._client.consumer.cached_service import STALE_MS, UNKNOWN_TIME_MS
from waypost._client.consumer.service_cache import Recalled, ServiceCache
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.settings.namespace import DefaultNamespace
from waypost.model import ServiceName

log = SafeLogger("waypost.client")

# The delays before status requests. A follower that merely lags has caught up after the first
# delay. The cap limits the load on a node during an outage.
POLL: Final = Backoff(base_ms=50, cap_ms=2_000)


class NodeProgress:
    """The cluster, revision and age of the node at the other end of one connection."""

    def __init__(self, connection: NodeConnection, on_change: Callable[[], None]) -> None:
        """Start from the node's welcome. ``on_change`` is called after each status response."""
        self.cluster = connection.welcome.cluster
        self.revision = connection.welcome.revision
        # The event loop time at which the node was last known to have every committed write.
        self.current_at = float("-inf")

        # Whether the node has been without a quorum for longer than an election takes.
        self.is_stale = False

        # The Unix time at which a stale node was last current, or `UNKNOWN_TIME_MS`.
        self.as_of_ms = 0

        self._connection = connection
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._is_polling = False
        self._is_closed = False
        self._polls = 0
        self._note_age(connection.welcome.stale_ms)

    def poll(self, delay_s: float = 0.0) -> None:
        """Request the node's status after at least ``delay_s``, unless a request is pending."""
        if not self._is_polling and not self._is_closed:
            self._is_polling = True
            self._polls += 1
            delay_s = max(delay_s, POLL.wait_ms(self._polls, jitter=1) / 1000)
            self._timer = self._loop.call_later(delay_s, self._request)

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _request(self) -> None:
        requested_at = self._loop.time()

        def take(response: asyncio.Future[bytes]) -> None:
            self._is_polling = False
            if response.cancelled() or response.exception() is not None or self._is_closed:
                self.poll()
                return

            status = wire.decode_status(response.result())
            self.revision = status.revision
            self.current_at = requested_at - status.age_ms / 1000
            self._note_age(status.age_ms)
            self._on_change()

        self._connection.start_request(wire.STATUS).add_done_callback(take)

    def _note_age(self, age_ms: int) -> None:
        self.is_stale = age_ms > STALE_MS
        # A node that has never been current reports a huge age, which makes the time negative.
        self.as_of_ms = max(UNKNOWN_TIME_MS, time.time_ns() // 1_000_000 - age_ms)


class ViewContext:
    """A client's cache and its connection to a node. ``LiveViews`` keeps the attributes current."""

    def __init__(self, channel: Channel, cache: ServiceCache, namespace: DefaultNamespace) -> None:
        self.channel = channel
        self.cache = cache
        self.namespace = namespace
        self.connection: NodeConnection | None = None

        # The progress of the latest connected node, or None if the client has never connected.
        self.node: NodeProgress | None = None

        # Whether traffic reports reach a node that has a quorum, and so can end a rollout.
        self.can_report = False

        self._warned_of_disk: str | None = None  # What the warning about the disk cache has named.
        self._loop = asyncio.get_running_loop()

    def recall(self, service: ServiceName) -> Recalled | None:
        """Return a service's cache entry, or None if there is none that this client may use.

        A process that the registry turns away could never renew the disk cache, and would call
        outdated addresses forever.
        """
        recalled = self.cache.recall(service)
        if recalled is not None and recalled.source == "disk" and self.channel.is_turned_away:
            return None
        return recalled

    def warn_of_disk_cache(self, service: ServiceName, age_s: float) -> None:
        """Warn that a result comes from the disk cache, unless such a warning still applies."""
        if self._warned_of_disk is None:
            self._warned_of_disk = service
            why = "has no confirmed result" if self.connection else "is unreachable or too slow"
            text = "The registry %s. Using a cached result for %s from %.0f s ago."
            log.warning(text, why, service, age_s)

    def note_registry_result(self, service: ServiceName) -> None:
        """End the warning about the disk cache, if it has named this service."""
        if service == self._warned_of_disk:
            self._warned_of_disk = None
            log.warning(
                "The registry has responded. The cached result for %s is replaced.", service
            )

    @property
    def has_quorum(self) -> bool:
        return self.node is not None and not self.node.is_stale

    def last_contact_at_ms(self) -> int:
        """Return the Unix time in milliseconds at which the registry last sent data.

        Return 0 if the client is disconnected. If the node has no quorum, return the time at which
        its data was last current.
        """
        connection = self.connection  # Read once, as another thread may reset the attribute.
        if connection is None:
            return 0

        if (node := self.node) is not None and node.is_stale:
            return node.as_of_ms
        ago_s = self._loop.time() - connection.last_contact_at
        return int((time.time() - ago_s) * 1000)
