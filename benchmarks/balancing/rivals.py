"""Load-balancing policies of other systems, implemented from their papers and documentation."""

from collections import deque
from dataclasses import dataclass
from math import exp
from operator import attrgetter
from statistics import median

from benchmarks.balancing.simulation import Simulation
from waypost._client.balance.outcome import Outcome


class LeastRequest:
    """Envoy's policy: sample two servers, and pick the server with fewer requests in flight."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._open = [0] * len(simulation.servers)

    def _pick(self) -> int:
        sampled = self._simulation.rng.choices(range(len(self._open)), k=2)
        return min(sampled, key=self._open.__getitem__)

    def begin(self) -> int:
        self._open[number := self._pick()] += 1
        return number

    def end(self, number: int, took_s: float, outcome: Outcome) -> None:
        self._open[number] -= 1


class PeakEwma(LeastRequest):
    """The peak EWMA policy of Finagle and Linkerd, with a time constant of ten seconds."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._seen = [(0.030, 0.0)] * len(self._open)

    def _cost(self, number: int) -> float:
        cost, at = self._seen[number]
        return cost * exp((at - self._simulation.now) / 10) * (self._open[number] + 1)

    def _pick(self) -> int:
        return min(self._simulation.rng.sample(range(len(self._open)), 2), key=self._cost)

    def end(self, number: int, took_s: float, outcome: Outcome) -> None:
        super().end(number, took_s, outcome)
        cost, at = self._seen[number]
        decay = exp((at - self._simulation.now) / 10)
        self._seen[number] = max(took_s, cost * decay + took_s * (1 - decay)), self._simulation.now


@dataclass(slots=True)
class Probe:
    number: int
    open: int
    latency_s: float
    at: float
    uses_left: int


class Prequal:
    """Prequal, with three probes per request and the hot-cold rule from section 4 of its paper.

    Probes take no time in this simulation.
    """

    def __init__(self, simulation: Simulation) -> None:
        self._simulation, count = simulation, len(simulation.servers)
        self._size = min(16, count // 3)
        self._reuse = max(1.0, 2 / ((1 - self._size / count) * 3 - 1))
        self._probes: dict[int, Probe] = {}
        self._seen: deque[int] = deque(maxlen=64)
        self._drops_oldest = False

    def begin(self) -> int:
        simulation = self._simulation
        probes = self._probes = {n: p for n, p in self._probes.items() if simulation.now - p.at < 1}
        number = (
            simulation.rng.randrange(len(simulation.servers)) if len(probes) < 2 else self._choose()
        )
        for each in simulation.rng.sample(range(len(simulation.servers)), 3):
            server = simulation.servers[each]
            times = server.recent.get(server.open)
            if not times and server.recent:
                times = server.recent[min(server.recent, key=lambda n: abs(n - server.open))]
            uses = int(self._reuse + simulation.rng.random())
            probes.pop(each, None)
            probes[each] = Probe(each, server.open, median(times or [0]), simulation.now, uses)
            self._seen.append(server.open)
        while len(probes) > self._size:
            del probes[next(iter(probes))]
        return number

    def _choose(self) -> int:
        probes, hot_above = self._probes, sorted(self._seen)[int(0.84 * len(self._seen))]
        cold = sorted(
            (p for p in probes.values() if p.open <= hot_above), key=attrgetter("latency_s")
        )
        hot = sorted((p for p in probes.values() if p.open > hot_above), key=attrgetter("open"))
        best, *_, worst = *cold, *hot
        best.open, best.uses_left = best.open + 1, best.uses_left - 1
        if not best.uses_left:
            del probes[best.number]
        self._drops_oldest = not self._drops_oldest
        del probes[next(iter(probes)) if self._drops_oldest else worst.number]
        return best.number

    def end(self, number: int, took_s: float, outcome: Outcome) -> None:
        """Do nothing, because Prequal uses only the results of its probes."""
