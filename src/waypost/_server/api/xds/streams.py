"""The open streams: one watch of the registry, and the clients whom its changes concern.

What changes within a moment is told in one round.  A round wakes a few streams at a time, with the
rest of the node's work in between, and is followed by a rest as long as itself: pushing to a
thousand clients delays nobody else's answer by more than a few of them take.

Invariant: while a stream is open, every change reaches ``touch`` of all open streams.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from waypost._server.api.xds.delta import DeltaStream
from waypost._server.api.xds.resources import Kind, ResourceCache, short
from waypost._server.api.xds.sotw import SotwStream
from waypost._server.api.xds.stream import Nack
from waypost._server.catalog.rows import Records
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.metrics import Metric
from waypost._server.registry.reads.watches import ALL, ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Overloaded, Unavailable
from waypost.model import ServiceName

log = logging.getLogger("waypost.api.xds")

STREAMS_MAX: Final = 4_096
ROUND_S: Final = 0.01
"""The least rest between two rounds."""
WOKEN_AT_ONCE: Final = 8
_REFUSALS_MAX: Final = 256
_NAMES_SHOWN: Final = 5


class OpenStream(Protocol):
    """An open stream."""

    @property
    def stream(self) -> SotwStream | DeltaStream:
        """Its side of the protocol."""
        ...

    def wake(self) -> None:
        """There may be something to send."""
        ...


class XdsStreams:
    """All streams of one node; the reader of its watch."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        across = reads.across_sites()
        self.cache = ResourceCache(lambda: across.catalog)
        reads.on_site_change(self._touch)
        self._open: dict[OpenStream, None] = {}
        self._stop: Callable[[], None] | None = None
        self._changed: dict[ServiceName, None] = {}
        self._to_wake: dict[OpenStream, None] = {}
        self._is_in_round = False
        self._loop = asyncio.get_running_loop()
        self._refusals: set[tuple[Kind, str]] = set()
        self.responses = 0
        self.refused = 0

    # Streams

    def begin(self, listener: OpenStream) -> None:
        """Let a stream listen, or raise why not now."""
        self._reads.admit("watch")
        if self._reads.age_ms == AGE_UNKNOWN_MS:
            raise Unavailable(
                "this node has not heard from a leader yet, and would say that services are gone "
                "which are not: ask another node"
            )
        if len(self._open) >= STREAMS_MAX:
            raise Overloaded(
                f"{STREAMS_MAX} xDS streams are open, the most that one node serves: ask another",
                retry_after=5.0,
            )
        self._open[listener] = None
        if self._stop is None:
            self._stop = self._reads.listen(ALL, self)

    def end(self, listener: OpenStream) -> None:
        self._open.pop(listener, None)
        if not self._open and self._stop is not None:
            self._stop()
            self._stop = None
            self.cache.forget_all()

    def refusal(self, refusal: Nack, client: str) -> None:
        """Count it; and say once what was refused, as every client says the same."""
        self.refused += 1
        key = (refusal.kind, refusal.why)
        if key in self._refusals or len(self._refusals) >= _REFUSALS_MAX:
            return
        self._refusals.add(key)
        names = refusal.names
        more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
        log.warning(
            "client %r refuses %s of %s%s, and goes on with what it had: %s",
            client, short(refusal.kind), ", ".join(names[:_NAMES_SHOWN]) or "nothing", more,
            refusal.why,
        )  # fmt: skip

    def wake_all(self) -> None:
        """Have all streams look at how they are."""
        for each in list(self._open):
            each.wake()

    def metrics(self) -> list[Metric]:
        return [
            Metric("waypost_xds_streams", "gauge", "xDS streams open.", [({}, len(self._open))]),
            Metric(
                "waypost_xds_responses_total",
                "counter",
                "Responses sent to xDS clients.",
                [({}, self.responses)],
            ),
            Metric(
                "waypost_xds_refused_total",
                "counter",
                "Responses that an xDS client refused (NACK).",
                [({}, self.refused)],
            ),
        ]

    # What the registry tells

    @property
    def is_slow(self) -> bool:
        return False

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self.cache.forget_all()
        for listener in self._open:
            listener.stream.touch_all()
        self._to_wake = dict.fromkeys(self._open)
        self._begin_round()

    def send_changes(self, batch: ChangeBatch) -> None:
        self._touch(change.record.instance.service for change in batch.changes)

    def _touch(self, names: Iterable[ServiceName]) -> None:
        services = dict.fromkeys(names)
        self.cache.forget(services)
        self._changed.update(services)
        self._begin_round()

    def send_bookmark(self, revision: int) -> None:
        """Nothing changed."""

    # Rounds

    def _begin_round(self) -> None:
        if not self._is_in_round:
            self._is_in_round = True
            self._loop.call_soon(self._round)

    def _round(self) -> None:
        services, self._changed = self._changed, {}
        to_wake, self._to_wake = self._to_wake, {}
        to_wake.update((each, None) for each in self._open if each.stream.touch(services))
        self._wake(deque(to_wake), self._loop.time())

    def _wake(self, listeners: deque[OpenStream], began_s: float) -> None:
        """Wake the next few; when all are awake, rest for as long as that took."""
        for _ in range(min(WOKEN_AT_ONCE, len(listeners))):
            listeners.popleft().wake()
        if listeners:
            self._loop.call_soon(self._wake, listeners, began_s)
        else:
            took_s = self._loop.time() - began_s
            self._loop.call_later(max(ROUND_S, took_s), self._end_round)

    def _end_round(self) -> None:
        self._is_in_round = False
        if self._changed or self._to_wake:
            self._begin_round()
