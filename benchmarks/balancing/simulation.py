"""Simulated clients and servers that run on virtual time.

The model follows section 5 of Wydrowski et al., Prequal (NSDI 2024). Each server has four workers
and one queue. The work per request follows a normal distribution, truncated at 0, whose standard
deviation equals its mean. Requests arrive at random and time out after five seconds. The network
has no latency by default, except that load weights reach the clients after a short delay. A request
that finds no idle connection pays for a handshake.
"""

import heapq
from bisect import bisect
from collections import defaultdict, deque
from collections.abc import Callable
from math import inf
from random import Random
from typing import NamedTuple, Protocol

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.load_weights import REPORT_S, LoadWeights
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.pool import ServicePool
from waypost.model import Instance, LoadReport, Record

WORKERS = 4
TIMEOUT_S = 5.0
"""The request deadline. A slower request counts as taking exactly this long."""
WARM_UP_S = 10.0
KEEP_ALIVE_S = 5.0
"""How long a server keeps an idle connection, like uvicorn."""
HANDSHAKE_S = 0.002
"""The time that a TLS handshake takes in Python, in addition to its two round trips."""
DWELL_S = 5.0
"""The time between speed changes of a server, so that each run covers several changes."""
_STEPS = 5
"""The number of steps per report interval.

Server reports are staggered across the steps, and weights take one step to reach the clients.
"""


class Setting(NamedTuple):
    servers: int
    load: float
    """The offered load, relative to the servers' allocated capacity (speed 1)."""
    work_s: float
    speed: Callable[[int, Random], float]
    """Returns the speed of a server. A new speed is sampled every ``DWELL_S`` seconds."""
    clients: int = 100
    open_max: Callable[[int], float] = lambda _: inf
    """Returns the number of open requests at which a server rejects new requests immediately."""
    measured_s: float = 15.0
    round_trip_s: float = 0.0


def with_antagonists(_: int, rng: Random) -> float:
    """Return a random speed for a server that shares its machine with other programs.

    Most machines have spare capacity. On the others, the server gets only its allocation.
    """
    return 1.0 if rng.random() < 0.15 else 2.5


def unequal(number: int, _: Random) -> float:
    return 1.5 if number % 2 else 0.5


class Server:
    def __init__(self, number: int, setting: Setting, rng: Random) -> None:
        offset = rng.random()
        self._changes = [(n + offset) * DWELL_S for n in range(40)]
        self._speeds = [setting.speed(number, rng) for _ in self._changes]
        self._free = [0.0] * WORKERS
        self.open = self.completed = self.rejected = 0
        self.served = 0
        """The number of requests that were accepted after the warm-up."""
        self.open_s = self._counted = 0.0
        self.recent: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=16))
        """Recent response times, by the number of requests in flight on arrival. Used by probes."""

    def count(self, now: float, more: int) -> None:
        self.open_s += self.open * (now - self._counted)
        self.open, self._counted = self.open + more, now

    def end_of(self, now: float, work: float) -> float:
        """Queue a request, and return the time at which it completes or times out."""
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
        """Pick a server and return its index."""
        ...

    def end(self, number: int, took_s: float, outcome: Outcome) -> None: ...


class Simulation:
    """One simulation run. With the same seed, every policy gets the same servers and requests."""

    def __init__(self, setting: Setting, seed: int) -> None:
        self._setting, self._requests = setting, Random(seed)
        self.rng = Random(-seed - 1_000)
        self.now = 0.0
        self.rejected = 0
        """The number of requests that were rejected after the warm-up. They are not retried."""
        self.handshakes = 0
        """The number of connections that were opened after the warm-up."""
        self._idle: dict[tuple[int, int], list[float]] = defaultdict(list)
        """The times since which the connections from each client to each server have been idle."""
        self.servers = [Server(n, setting, self._requests) for n in range(setting.servers)]
        self.weights: dict[str, float] | None = None
        """The load weights that have reached the clients, or None if they use none."""
        self._weights, self._under_way = LoadWeights(), dict[str, float]()

    def run(self, make: Callable[[Simulation], Client]) -> list[float]:
        """Run the simulation and return the sorted response times in seconds, except rejections."""
        setting, rng = self._setting, self._requests
        clients = [make(self) for _ in range(setting.clients)]
        rate = setting.load * setting.servers * WORKERS / setting.work_s
        ends: list[tuple[float, float, int, int, int]] = []
        took: list[float] = []
        arrival, step = 0.0, 0
        while (arrival := arrival + rng.expovariate(rate)) < WARM_UP_S + setting.measured_s:
            while ends and ends[0][0] <= arrival:
                self.now, began, number, client, were_open = heapq.heappop(ends)
                server = self.servers[number]
                server.count(self.now, -1)
                server.completed += 1
                self._idle[client, number].append(self.now)
                server.recent[were_open].append(self.now - began)
                is_late = self.now - began >= TIMEOUT_S - 1e-6
                outcome: Outcome = "failed_after_sending" if is_late else "success"
                clients[client].end(number, self.now - began, outcome)
            self.now = arrival
            if self.weights is not None and arrival >= step * REPORT_S / _STEPS:
                self._report(step % _STEPS)
                step += 1
            while (work := rng.gauss(1, 1)) <= 0:
                pass
            client = rng.randrange(setting.clients)
            server = self.servers[number := clients[client].begin()]
            if server.open >= setting.open_max(number):
                server.rejected += 1
                self.rejected += arrival > WARM_UP_S
                clients[client].end(number, 0.0, "overloaded")
                continue
            end = server.end_of(arrival, work / 1.288 * setting.work_s)
            end = min(end + self._network_s(client, number), arrival + TIMEOUT_S)
            heapq.heappush(ends, (end, arrival, number, client, server.open))
            server.count(arrival, 1)
            if arrival > WARM_UP_S:
                server.served += 1
                took.append(end - arrival)
        return sorted(took)

    def _network_s(self, client: int, number: int) -> float:
        """Take a connection, and return the time that a request spends outside the server."""
        idle = self._idle[client, number]
        if idle and self.now - idle.pop() < KEEP_ALIVE_S:
            return self._setting.round_trip_s
        self.handshakes += self.now > WARM_UP_S
        return HANDSHAKE_S + 3 * self._setting.round_trip_s

    def _report(self, step: int) -> None:
        for number, server in list(enumerate(self.servers))[step::_STEPS]:
            server.count(self.now, 0)
            counts = server.completed, server.rejected, server.open_s, server.open
            self._weights.add(LoadReport("s", str(number), *counts))
            server.completed, server.rejected, server.open_s = 0, 0, 0.0
        if step == 0:
            self._under_way = self._weights.take()
        elif step == 1:
            self.weights = self._under_way


class Ours:
    def __init__(self, simulation: Simulation, policy: str, *, is_weighed: bool = False) -> None:
        self._pool = ServicePool(
            policy, random=simulation.rng.random, clock=lambda: int(simulation.now * 1e9)
        )
        instances = (Instance("s", str(n), "h", 1) for n in range(len(simulation.servers)))
        self._pool.replace(Record(each, "passing", 0, "", False, "", 1) for each in instances)
        self._endpoints: list[TrackedEndpoint] = sorted(
            self._pool.endpoints, key=lambda e: int(e.id)
        )
        self._simulation, self._weights = simulation, dict[str, float]()
        if is_weighed:
            simulation.weights = {}

    def begin(self) -> int:
        # Only a pick uses the weights, so thousands of quiet clients can skip most updates.
        weights = self._simulation.weights
        if weights is not None and weights is not self._weights and (weights or self._weights):
            self._weights = weights
            self._pool.weigh(weights)
        self._pool.start(endpoint := self._pool.pick())
        return int(endpoint.id)

    def end(self, number: int, took_s: float, outcome: Outcome) -> None:
        self._pool.finish(self._endpoints[number], int(took_s * 1e9), outcome)
