"""Fan out the changes from one registry watch to all open xDS streams.

Changes are delivered in rounds, each of which notifies all affected streams. A round wakes only a
few streams per event loop iteration, and is followed by a pause at least as long as the round
itself. Pushing to thousands of clients therefore adds little latency to other requests.

Every change is passed to the ``touch`` method of every open stream.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from waypost._compat.xds.consumer import XdsConsumer
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.metrics import REFUSED, RESPONSES, STREAMS
from waypost._compat.xds.names import name_of
from waypost._compat.xds.resource_cache import ResourceCache
from waypost._compat.xds.resources import EDS, Kind, Nack, short
from waypost._compat.xds.sotw import SotwStream
from waypost._compat.xds.subscription import Receipt
from waypost._server.catalog.rows import Records
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.metrics import Metric
from waypost._server.registry.reads.watcher import ALL, ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.problems import listed
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import Overloaded, Unavailable
from waypost.model import ServiceName

log = logging.getLogger("waypost.api.xds")

# The maximum number of open streams. Each batch of changes is checked against every stream, so the
# limit bounds the work per batch.
STREAMS_MAX: Final = 4_096

# The minimum pause after a batch of changes has been pushed to the streams. The pause combines
# bursts of changes into one update without adding noticeable delay.
ROUND_S: Final = 0.01

# The maximum number of streams to wake per event loop iteration. Each woken stream sends an update,
# so a small number keeps other requests from waiting long.
WOKEN_AT_ONCE: Final = 8

# The maximum number of distinct rejections (NACKs) and unsupported requests to log. The limit
# prevents a client from flooding the log.
_LOGGED_PROBLEMS_MAX: Final = 256


class OpenStream(Protocol):
    """The interface that ``XdsStreams`` uses to notify an open stream."""

    @property
    def stream(self) -> SotwStream | DeltaStream: ...

    @property
    def consumer(self) -> XdsConsumer: ...

    def wake(self) -> None: ...


class XdsStreams:
    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        across = reads.across_sites()
        self.cache = ResourceCache(lambda: across.catalog, across.missing_sites)
        reads.on_site_change(self._touch)

        self._open: dict[OpenStream, None] = {}

        # The function that ends the watch, or None while no stream is open.
        self._stop_watch: Callable[[], None] | None = None

        # The services that have changed since the latest round began.
        self._changed: dict[ServiceName, None] = {}

        # The streams that the next round wakes, even if no changed service concerns them.
        self._to_wake: dict[OpenStream, None] = {}
        # True from the start of a round to the end of the pause that follows it.
        self._is_in_round = False
        # Whether a change has arrived since the latest round began, even one without services.
        self._has_new_changes = False
        self._loop = asyncio.get_running_loop()

        # The resource type and the reason of each problem that has been logged.
        self._logged_problems: set[tuple[Kind, str]] = set()

        self.responses = 0
        self.refused = 0

    # Streams

    def begin(self, handler: OpenStream) -> None:
        """Register a stream, or raise ``Unavailable`` or ``Overloaded``."""
        self._reads.admit("watch")
        self._reads.require_providers()
        if self._reads.age_ms == AGE_UNKNOWN_MS and not self._reads.revision:
            raise Unavailable(
                "This node has had no contact with a leader yet, so its catalog may be "
                "incomplete. Try another node."
            )
        if len(self._open) >= STREAMS_MAX:
            raise Overloaded(
                f"This node has reached its limit of {STREAMS_MAX} xDS streams. Try another node.",
                retry_after=5.0,
            )

        self._open[handler] = None
        if self._stop_watch is None:
            self._stop_watch = self._reads.listen(ALL, self)

    def end(self, handler: OpenStream) -> None:
        """Unregister a stream. After the last stream, end the watch and clear the cache."""
        self._open.pop(handler, None)
        if not self._open and self._stop_watch is not None:
            self._stop_watch()
            self._stop_watch = None
            self.cache.forget_all()

    async def all_seen(self, service: ServiceName, timeout_s: float) -> tuple[int, int]:
        """Wait until the clients of a service have accepted its current endpoints.

        Returns:
            The number of those clients, and the number that have not accepted them in time.
        """
        if not self._open:
            return 0, 0

        ends_s = self._loop.time() + timeout_s
        # Prepare twice. If another task was already encoding the service, the first call uses that
        # result, which may be from before the change.
        for _ in range(2):
            await self.cache.prepare(EDS, name_of(service))

        # Each stream with the service returns a receipt, which releases the semaphore once when the
        # client has accepted the endpoints.
        receipts = list[Receipt]()
        confirmations = asyncio.Semaphore(0)
        try:
            async for handler in cooperatively(list(self._open)):
                receipt = handler.consumer.request_receipt(service, confirmations.release)
                if receipt is not None:
                    receipts.append(receipt)
                    self._to_wake[handler] = None
                    self._begin_round()

            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(ends_s):
                    for _ in receipts:
                        await confirmations.acquire()
        finally:
            for receipt in receipts:
                receipt.withdraw()

        unconfirmed = [receipt for receipt in receipts if not receipt.is_confirmed]
        return len(receipts), len(unconfirmed)

    def report_rejection(self, rejection: Nack, client: str) -> None:
        """Count a response that a client rejected (NACK), and log the reason.

        Each distinct reason is logged only once, because many clients tend to report the same
        error.
        """
        self.refused += 1
        if not self._claim_log_entry(rejection.kind, rejection.why):
            return
        log.warning(
            "Client %r rejected the %s update for %s and keeps its previous configuration: %s",
            client, short(rejection.kind), listed(rejection.names) or "nothing", rejection.why,
        )  # fmt: skip

    def warn_ignored(self, kind: Kind, client: str) -> None:
        """Log an unsupported request once per type, because xDS cannot report it to the client."""
        name = short(kind)[:80]
        if self._claim_log_entry(name, "unsupported"):
            log.warning(
                "Client %r gets no response to its request for %r resources, which Waypost does "
                "not provide. Configure them statically or on another server.",
                client, name,
            )  # fmt: skip

    def _claim_log_entry(self, kind: Kind, why: str) -> bool:
        """Return True if a problem is new and should be logged, and remember it in that case."""
        is_full = len(self._logged_problems) >= _LOGGED_PROBLEMS_MAX
        if is_full or (kind, why) in self._logged_problems:
            return False
        self._logged_problems.add((kind, why))
        return True

    def wake_all(self) -> None:
        """Wake every stream, so that each one rechecks its client's permissions."""
        for handler in list(self._open):
            handler.wake()

    def metrics(self) -> list[Metric]:
        return [
            STREAMS.with_samples(len(self._open)),
            RESPONSES.with_samples(self.responses),
            REFUSED.with_samples(self.refused),
        ]

    # The callbacks through which the registry's watch reports changes

    is_slow = False

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        """Look up every resource again, because any service may have changed."""
        self.cache.forget_all()
        for handler in self._open:
            handler.stream.touch_all()
        self._to_wake = dict.fromkeys(self._open)
        self._begin_round()

    def send_changes(self, batch: ChangeBatch) -> None:
        changed = [change.record.instance.service for change in batch.changes]
        self._touch([*batch.rerouted, *changed])

    def _touch(self, names: Iterable[ServiceName]) -> None:
        services = dict.fromkeys(names)
        self.cache.forget(services)
        self._changed.update(services)
        self._has_new_changes = True
        self._begin_round()

    def send_bookmark(self, revision: int) -> None:
        """Ignore the bookmark, which only reports the current revision and contains no changes."""

    # Delivering changes to the streams

    def _begin_round(self) -> None:
        """Start a round. If one is running, ``_end_round`` starts the next one instead."""
        if not self._is_in_round:
            self._is_in_round = True
            self._loop.call_soon(scheduler().run, self._round())

    def _round(self) -> Iterator[None]:
        """Pass the changes to every stream. The scheduler may pause this work at each ``yield``."""
        services = self._changed
        self._changed = {}
        self._has_new_changes = False
        to_wake = self._to_wake
        self._to_wake = {}

        for handler in list(self._open):
            yield
            if handler.stream.touch(services):
                to_wake[handler] = None
        self._wake(deque(to_wake), self._loop.time())

    def _wake(self, handlers: deque[OpenStream], began_s: float) -> None:
        """Wake the next few streams and schedule the rest for the next event loop iteration.

        After the last stream has been woken, pause before delivering more changes. The pause is as
        long as it took to wake all streams, and at least ``ROUND_S``.
        """
        for _ in range(min(WOKEN_AT_ONCE, len(handlers))):
            handlers.popleft().wake()
        if handlers:
            self._loop.call_soon(self._wake, handlers, began_s)
        else:
            took_s = self._loop.time() - began_s
            self._loop.call_later(max(ROUND_S, took_s), self._end_round)

    def _end_round(self) -> None:
        self._is_in_round = False
        if self._has_new_changes or self._to_wake:
            self._begin_round()
