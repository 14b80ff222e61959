"""Clients that send requests at a constant rate and record the results.

Each client uses the internals of the real client library. The load is open-loop, so a slow request
does not delay later ones. The recorded history is the input for ``simulator.checkers``.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from simulator.checkers.models import OK, UNKNOWN, ServicesModel
from simulator.checkers.operations import OK as PASSED
from simulator.checkers.operations import Operation, Result, Verdict, text
from simulator.checkers.session_guarantees import check_monotonic, check_staleness
from simulator.checkers.witness import check_witness
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.protocol.access.addresses import parse_addresses
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Deregister, Refused, Register
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.request_sender import RequestSender
from waypost._client.link.write_sender import WriteSender
from waypost._client.settings.options import ConnectOptions
from waypost.errors import Superseded, WaypostError
from waypost.model import Instance

CLIENTS = 4
SERVICES = 256
"""Responses do not reveal the order within a batch, so its writes should rarely share a service."""
IDS = 3
PORT_MIN = 1_024
PORTS = 60_000
HOT = 8
"""Every second read goes to one of this many services, so that reads race with each other."""


class Failed(msgspec.Struct, frozen=True):
    """A request that raised an error."""

    client: str
    kind: str
    service: str
    call: int
    back: int
    error: str


class SteadyLoad:
    """Four clients that together send ``rate`` requests per second."""

    def __init__(self, addresses: Sequence[str], rate: int = 200, seed: int = 1) -> None:
        self.operations: list[Operation] = []
        self.failed: list[Failed] = []
        self.sent = 0
        self._rate = rate
        self._random = random.Random(seed)
        self._clients = [LoadClient(f"c{number}", addresses) for number in range(CLIENTS)]
        self._is_stopped = False
        self._loop = asyncio.get_running_loop()
        self._sending = self._loop.create_task(self._send())

    async def stop(self) -> None:
        """Stop sending, and wait for the requests in flight."""
        self._is_stopped = True
        await self._sending
        for client in self._clients:
            await client.close()

    async def wait_for_responses(self, count: int) -> None:
        """Wait until ``count`` more requests have succeeded."""
        total = len(self.operations) + count
        await wait_until(
            lambda: len(self.operations) >= total or self._sending.done(),
            lambda: f"{count} more requests succeed. The first failures: {self.failed[:3]}",
        )
        if self._sending.done():
            self._sending.result()

    async def read_all_services(self, addresses: Sequence[str]) -> None:
        """Read every service at every node, so that the history reveals any lost write."""
        for address in addresses:
            client = LoadClient(f"final reader at {address}", [address])
            for number in range(SERVICES):
                await self._perform(client, "resolve", f"svc-{number}", (), is_linearizable=True)
            await client.close()

    def last_linearizable_ns(self) -> int:
        """Return the monotonic time of the latest response that needed a leader."""
        return next(
            (_return_time(each) for each in reversed(self.operations) if each.stale == 0), 0
        )

    def gaps(self, start_ns: int, end_ns: int) -> tuple[int, int]:
        """Return the longest time without a linearizable response, overall and for one client."""
        linearizable = [each for each in self.operations if each.stale == 0]
        times: dict[str, list[int]] = {}
        for each in linearizable:
            times.setdefault(each.client, []).append(_return_time(each))
        overall = [_return_time(each) for each in linearizable]
        return (
            _longest(overall, start_ns, end_ns),
            max(_longest(own, start_ns, end_ns) for own in times.values()),
        )

    def check_history(self) -> Verdict:
        return check_history(self.operations, self.failed)

    def kinds(self) -> dict[str, int]:
        """Return the number of successful operations of each kind."""
        names = {0: " linearizable", None: ""}
        return dict(Counter(f"{each.kind}{names[each.stale]}" for each in self.operations))

    async def _send(self) -> None:
        in_flight: set[asyncio.Task[None]] = set()
        started = time.monotonic()
        while not self._is_stopped:
            while self.sent < (time.monotonic() - started) * self._rate:
                client = self._clients[self.sent % CLIENTS]
                task = self._loop.create_task(self._perform_random(client, self.sent))
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)
                self.sent += 1
            await asyncio.sleep(1 / self._rate)
        await asyncio.gather(*in_flight)

    async def _perform_random(self, client: LoadClient, number: int) -> None:
        rng = self._random
        draw = rng.random()
        service = f"svc-{number % SERVICES}"
        name = f"i{rng.randrange(IDS)}"
        if draw < 0.4:
            args = (name, str(PORT_MIN + number % PORTS))
            await self._perform(client, "register", service, args)
        elif draw < 0.5:
            await self._perform(client, "deregister", service, (name,))
        else:
            if number % 2:
                service = f"svc-{number % HOT}"
            await self._perform(client, "resolve", service, (), is_linearizable=draw < 0.75)

    async def _perform(
        self,
        client: LoadClient,
        kind: str,
        service: str,
        args: tuple[str, ...],
        *,
        is_linearizable: bool = True,
    ) -> None:
        """Send one request, and record its result. Every write is linearizable."""
        call = time.monotonic_ns()
        try:
            if kind == "register":
                result, index = await client.register(service, *args)
            elif kind == "deregister":
                result, index = await client.deregister(service, *args)
            else:
                result, index = await client.resolve(service, is_linearizable=is_linearizable)
        except WaypostError as error:
            back = time.monotonic_ns()
            self.failed.append(Failed(client.name, kind, service, call, back, f"{error!r}"))
        else:
            back, stale = time.monotonic_ns(), 0 if is_linearizable else None
            done = Operation(
                client.name, service, kind, args, result, call, back, index, stale=stale
            )
            self.operations.append(done)


class LoadClient:
    """The connection and retry logic of ``waypost.Registry``, without sessions or caches."""

    def __init__(self, name: str, addresses: Sequence[str]) -> None:
        self.name = name
        self._channel = Channel(ConnectOptions(addresses=parse_addresses(",".join(addresses))))
        self._writes = WriteSender(self._channel)
        self._requests = RequestSender(self._channel, TIMEOUT_S)
        self._channel.open(self)

    async def register(self, service: str, instance: str, port: str) -> tuple[Result, int]:
        command = Register(Instance(service, instance, "127.1.0.1", int(port)))
        written = await self._writes.write(command, TIMEOUT_S)
        # A node numbers a change of address before it proposes the write. If a concurrent write to
        # the same id is applied first, the delayed one is refused and has no effect.
        while isinstance(written.outcome, Refused) and written.outcome.code == Superseded.code:
            written = await self._writes.write(command, TIMEOUT_S)
        assert isinstance(written.outcome, int), written
        return OK, written.revision

    async def deregister(self, service: str, instance: str) -> tuple[Result, int]:
        written = await self._writes.write(Deregister(service, instance), TIMEOUT_S)
        if isinstance(written.outcome, Refused):
            assert written.outcome.code in ("unknown-instance", "unknown-service"), written
            return UNKNOWN, written.revision
        return OK, written.revision

    async def resolve(self, service: str, *, is_linearizable: bool) -> tuple[Result, int]:
        level: wire.Consistency = "linearizable" if is_linearizable else "default"
        body = await self._requests.send(
            wire.RESOLVE,
            lambda: wire.Resolve(service, consistency=level, min_revision=self._channel.seen),
        )
        response = wire.decode_resolved(body)
        self._channel.saw(response.revision)
        rows = [
            (each.instance.id, str(each.instance.port), each.health) for each in response.records
        ]
        return tuple(rows), response.revision

    async def close(self) -> None:
        self._requests.close()
        self._writes.close()
        await self._channel.close()

    # Callbacks of the channel

    def connected(self, connection: NodeConnection) -> None:
        self._writes.connected(connection)
        self._writes.open()

    def disconnected(self) -> None:
        self._writes.disconnected()


def check_history(operations: Sequence[Operation], failed: Sequence[Failed]) -> Verdict:
    """Return the first violation that the checkers find, or a passing verdict."""
    # A failed write may or may not have been applied, so its service cannot be checked.
    uncertain = {each.service for each in failed}
    checkable = [each for each in operations if each.key not in uncertain]
    linearizable = [each for each in operations if each.stale == 0]
    for verdict in (
        check_witness(ServicesModel(), checkable),
        check_monotonic(operations),
        check_staleness(operations, linearizable),
    ):
        if not verdict.is_ok:
            return verdict
    return PASSED


def describe_verdict(verdict: Verdict) -> str:
    lines = [verdict.outcome, verdict.why, *map(text, verdict.culprits)]
    return "; ".join(line for line in lines if line)


def _return_time(operation: Operation) -> int:
    assert operation.back is not None
    return operation.back


def _longest(times: list[int], start_ns: int, end_ns: int) -> int:
    within = sorted(at for at in times if start_ns <= at <= end_ns)
    return max(later - at for at, later in zip([start_ns, *within], [*within, end_ns], strict=True))
