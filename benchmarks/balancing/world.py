"""Clients and servers on virtual time, after Wydrowski et al., Prequal (NSDI 2024), section 5.

A server has four workers and one queue.  The work of a request is normal with a deviation as large
as its mean, and above 0.  Requests arrive at random, and count as five seconds if they take longer.
The network takes no time, but weights reach the clients a little after they were made.
"""

import heapq
from bisect import bisect
from collections import defaultdict, deque
from collections.abc import Callable
from random import Random
from typing import NamedTuple, Protocol

from waypost.balance import Endpoint, Pool
from waypost.balance.load_weights import REPORT_S, LoadWeights
from waypost.model import Instance, LoadReport, Record

WORKERS = 4
TIMEOUT_S = 5.0
WARM_UP_S, MEASURED_S = 10.0, 15.0
DWELL_S = 5.0
_STEPS = 5
"""Servers report at so many different moments, and weights take one such step to arrive."""


class Setting(NamedTuple):
    servers: int
    load: float
    """Of what the servers do at speed 1, which is their allocation."""
    work_s: float
    speed: Callable[[int, Random], float]
    """Of a server, drawn anew every ``DWELL_S``."""
    clients: int = 100


def with_antagonists(_: int, rng: Random) -> float:
    """Most machines have time to spare; on some, other programs take all beyond the allocation."""
    return 1.0 if rng.random() < 0.15 else 2.5


def unequal(number: int, _: Random) -> float:
    return 1.5 if number % 2 else 0.5


class Server:
    def __init__(self, number: int, setting: Setting, rng: Random) -> None:
        offset = rng.random()
        self._changes = [(n + offset) * DWELL_S for n in range(20)]
        self._speeds = [setting.speed(number, rng) for _ in self._changes]
        self._free = [0.0] * WORKERS
        self.open = self.completed = 0
        self.open_s = self._counted = 0.0
        self.recent: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=16))
        """Response times, by how many requests were open at their arrival: what probes ask for."""

    def count(self, now: float, more: int) -> None:
        self.open_s += self.open * (now - self._counted)
        self.open, self._counted = self.open + more, now

    def end_of(self, now: float, work: float) -> float:
        """Queue a request, and tell when it is over."""
        at = max(now, self._free[0])
        if at > now + TIMEOUT_S:
            return now + TIMEOUT_S
        period = bisect(self._changes, at)
        while work > (can := (self._changes[period] - at) * self._speeds[period]):
            work, at, period = work - can, self._changes[period], period + 1
        heapq.heapreplace(self._free, end := at + work / self._speeds[period])
        return min(end, now + TIMEOUT_S)


class Client(Protocol):
    def begin(self) -> int:
        """Pick a server, by its number."""
        ...

    def end(self, number: int, took_s: float) -> None: ...


class World:
    """The same seed gives every policy the same servers and the same requests."""

    def __init__(self, setting: Setting, seed: int) -> None:
        self._setting, self._requests = setting, Random(seed)
        self.rng = Random(-seed - 1_000)
        self.now = 0.0
        self.servers = [Server(n, setting, self._requests) for n in range(setting.servers)]
        self.weighed: list[Pool] = []
        self._weights, self._under_way = LoadWeights(), dict[str, float]()

    def run(self, make: Callable[["World"], Client]) -> list[float]:
        """The response times in seconds, sorted."""
        setting, rng = self._setting, self._requests
        clients = [make(self) for _ in range(setting.clients)]
        rate = setting.load * setting.servers * WORKERS / setting.work_s
        ends: list[tuple[float, float, int, int, int]] = []
        took: list[float] = []
        arrival, step = 0.0, 0
        while (arrival := arrival + rng.expovariate(rate)) < WARM_UP_S + MEASURED_S:
            while ends and ends[0][0] <= arrival:
                self.now, began, number, client, were_open = heapq.heappop(ends)
                server = self.servers[number]
                server.count(self.now, -1)
                server.completed += 1
                server.recent[were_open].append(self.now - began)
                clients[client].end(number, self.now - began)
            self.now = arrival
            if self.weighed and arrival >= step * REPORT_S / _STEPS:
                self._report(step % _STEPS)
                step += 1
            while (work := rng.gauss(1, 1)) <= 0:
                pass
            client = rng.randrange(setting.clients)
            server = self.servers[number := clients[client].begin()]
            end = server.end_of(arrival, work / 1.288 * setting.work_s)
            heapq.heappush(ends, (end, arrival, number, client, server.open))
            server.count(arrival, 1)
            if arrival > WARM_UP_S:
                took.append(end - arrival)
        return sorted(took)

    def _report(self, step: int) -> None:
        for number, server in list(enumerate(self.servers))[step::_STEPS]:
            server.count(self.now, 0)
            self._weights.add(
                LoadReport("s", str(number), server.completed, 0, server.open_s, server.open)
            )
            server.completed, server.open_s = 0, 0.0
        if step == 0:
            self._under_way = self._weights.take()
        elif step == 1:
            for pool in self.weighed:
                pool.weigh(self._under_way)


class Ours:
    def __init__(self, world: World, policy: str, *, is_weighed: bool = False) -> None:
        self._pool = Pool(policy, random=world.rng.random, clock=lambda: int(world.now * 1e9))
        instances = (Instance("s", str(n), "h", 1) for n in range(len(world.servers)))
        self._pool.replace(Record(each, "passing", 0, "", False, "", 1) for each in instances)
        self._endpoints: list[Endpoint] = sorted(self._pool.endpoints, key=lambda e: int(e.id))
        if is_weighed:
            world.weighed.append(self._pool)

    def begin(self) -> int:
        self._pool.start(endpoint := self._pool.pick())
        return int(endpoint.id)

    def end(self, number: int, took_s: float) -> None:
        self._pool.finish(self._endpoints[number], int(took_s * 1e9), took_s < TIMEOUT_S - 1e-6)
