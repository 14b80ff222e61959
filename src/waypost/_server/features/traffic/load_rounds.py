"""Collect load reports from providers, and periodically publish instance weights to consumers.

Load reports are not written to the log, because they are outdated within a second. Each node relays
its clients' reports to its peers and computes the weights for its own watchers.

One cycle of collecting reports and publishing weights is called a round. The more work a round
takes, the longer it lasts, and providers report at most once per round. Load reporting therefore
uses a bounded share of the node's CPU time, and no CPU time if there are no reports.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._base.protocol.native import wire
from waypost._base.protocol.routing.weights import effective_weight
from waypost._client.balance.load_weights import REPORT_S, LoadWeights
from waypost._server.catalog.state import Catalog
from waypost._server.indexes import discard_from
from waypost._server.registry.peers import Channel, PeerChannels
from waypost.errors import Invalid
from waypost.model import LoadReport, ServiceName

# The maximum rate of load reporting work, in protocol frames per second. If the work would exceed
# this rate, the node publishes weights less often. Most of the node's capacity therefore remains
# available for client requests.
FRAMES_PER_S: Final = 5_000

# The maximum interval between weight updates. Weights that are older than this interval no longer
# reflect the current load on the instances.
ROUND_S_MAX: Final = 10.0

# The number of instances that count as one frame toward `FRAMES_PER_S`. Computing the weights of
# this many instances takes about as long as sending one frame.
_INSTANCES_PER_FRAME: Final = 10

# The number of payload bytes that count as one extra frame toward `FRAMES_PER_S`. Large frames take
# longer to send than small frames.
_BYTES_PER_FRAME: Final = 8_192

# The number of processes of one instance that count toward the cost of a round. The limit keeps a
# client from delaying the updates by sending fake process ids.
_PROCESSES_MAX: Final = 64

# The maximum number of load reports in one peer message. The limit keeps the messages small.
_RELAYED_MAX: Final = 1_000

# The maximum value of a number in a load report. The limit is far above any realistic value, and
# prevents sums from overflowing to infinity.
_NUMBER_MAX: Final = 1e9

_decode_reports: Final = msgspec.msgpack.Decoder(list[LoadReport]).decode

Listener = Callable[[bytes], None]  # A callback that receives the encoded weights of a service.


class LoadRounds:
    """Collects the load reports of all services on one node, and publishes instance weights."""

    def __init__(self, catalog: Callable[[], Catalog]) -> None:
        self._catalog = catalog

        # The duration of a round, which depends on the cost of the previous rounds.
        self.round_s = REPORT_S

        self._services: dict[ServiceName, LoadWeights] = defaultdict(LoadWeights)
        self._listeners: dict[ServiceName, dict[Listener, None]] = {}
        # The services whose latest weights were not uniform.
        self._uneven: set[ServiceName] = set()
        # The reports of this node's clients that have not been sent to the other nodes yet.
        self._unrelayed: list[LoadReport] = []
        # The processes that have reported in this round, as instance id and process number.
        self._reporters: set[tuple[str, int]] = set()

        # The timer that ends the current round, or None if no round is running.
        self._timer: asyncio.TimerHandle | None = None

        self._channel: Channel

    def attach(self, peers: PeerChannels) -> None:
        self._channel = peers.channel("load", self._take_relayed)

    def listen(self, service: ServiceName, listener: Listener) -> None:
        self._listeners.setdefault(service, {})[listener] = None

    def forget(self, service: ServiceName, listener: Listener) -> None:
        discard_from(self._listeners, service, listener)

    def report(self, load: LoadReport) -> None:
        """Validate and record a client's load report, and queue it for the other nodes."""
        for field in ("completed", "failed", "open_s", "open"):
            if not 0 <= getattr(load, field) <= _NUMBER_MAX:
                raise Invalid(
                    f"The value of {field} must be between 0 and {_NUMBER_MAX:g}, but is "
                    f"{getattr(load, field)}. Report only the activity since the last report.",
                    field=field,
                )

        self.add(load)
        self._unrelayed.append(load)
        if len(self._unrelayed) == _RELAYED_MAX:
            self._relay()

    def add(self, load: LoadReport) -> None:
        """Record a report that has already been validated."""
        self._reporters.add((load.id, load.process % _PROCESSES_MAX))
        if load.service in self._listeners:
            record = self._catalog().find(load.service, load.id)
            weight = effective_weight(record) if record else None
            self._services[load.service].add(load, weight or 1.0)
        if self._timer is None:
            self._begin_round()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _relay(self) -> None:
        reports = self._unrelayed
        self._unrelayed = []
        if reports:
            self._channel.broadcast(wire.encode(reports))

    async def _take_relayed(self, body: bytes) -> bytes:
        for load in _decode_reports(body):
            self.add(load)
        return b""

    def _begin_round(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self.round_s, self._end_round)

    def _end_round(self) -> None:
        self._relay()
        frames = len(self._reporters) + sum(map(self._publish, list(self._services)))
        self._reporters.clear()

        # Rounds get longer at once if the work requires it, but shorter by only 10% at a time.
        needed_s = frames / FRAMES_PER_S
        shortest_s = max(self.round_s * 0.9, REPORT_S)
        self.round_s = min(max(needed_s, shortest_s), ROUND_S_MAX)

        self._timer = None
        if self._services:
            self._begin_round()

    def _publish(self, service: ServiceName) -> float:
        """Send a service's weights to its listeners, and return the cost in frames.

        Nothing is sent if the weights are uniform now and were also uniform in the previous update.
        """
        loads = self._services[service]
        weights = loads.take()  # Empty if the weights are uniform.
        # ``take`` keeps the totals of every instance that has reported in recent rounds.
        frames = len(loads) / _INSTANCES_PER_FRAME

        if weights or service in self._uneven:
            body = wire.encode(weights)
            for listener in list(self._listeners.get(service, ())):
                listener(body)
                frames += 1 + len(body) // _BYTES_PER_FRAME

        if weights:
            self._uneven.add(service)
        else:
            self._uneven.discard(service)
        if not loads:
            del self._services[service]
        return frames
