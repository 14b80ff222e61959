"""Simulate consumers and the instances that they call, on virtual time.

Each consumer has its own pool. Calls arrive at a random consumer as a Poisson process. An instance
serves one call per worker and queues the rest in arrival order. Service times are exponentially
distributed. A failing instance returns an error for every call within ``FAILS_WITHIN_NS``.

``python -m tests.unit.client.balance.simulation`` prints a table that compares the policies.
"""

from collections import Counter, deque
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random

import msgspec

from tests.unit.client.balance.records import record
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.pool import ServicePool

SECOND = 1_000_000_000
FAILS_WITHIN_NS = 1_000_000


class Call(msgspec.Struct):
    instance: str
    at_ns: int
    elapsed_ns: int
    ok: bool


class Instance:
    def __init__(self, *, work_ns: float = 50e6, workers: int = 4) -> None:
        self.work_ns = work_ns
        self.workers = workers
        self.is_failing = False
        self.failure_rate = 0.0
        self.waiting: deque[tuple[ServicePool, TrackedEndpoint, int]] = deque()


class SimulatedService:
    """The instances of one service, and the consumers that call them."""

    def __init__(
        self, policy: str, instances: dict[str, Instance], *, consumers: int, seed: int
    ) -> None:
        self.now_ns = 0
        self.instances = instances
        self.calls: list[Call] = []
        self._rng = Random(seed)
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._events_count = 0
        self._records = [record(name) for name in instances]
        self._pools = [
            ServicePool(policy, random=Random(f"{seed}.{i}").random, clock=lambda: self.now_ns)
            for i in range(consumers)
        ]
        for pool in self._pools:
            pool.replace(self._records)

    def join(self, name: str, instance: Instance) -> None:
        self.instances[name] = instance
        self._records.append(record(name))
        for pool in self._pools:
            pool.replace(self._records)

    def run(self, seconds: float, *, calls_per_s: float) -> None:
        """Advance the virtual time while calls arrive at the given rate."""
        end_ns = self.now_ns + int(seconds * SECOND)
        arrival_ns = self.now_ns
        while True:
            arrival_ns += 1 + int(self._rng.expovariate(calls_per_s) * SECOND)
            self._run_events(min(arrival_ns, end_ns))
            if arrival_ns >= end_ns:
                return
            self._call()

    def shares(self, since_s: float = 0) -> dict[str, float]:
        """Return each instance's share of the completed calls that began after ``since_s``."""
        completed = Counter(c.instance for c in self.calls if c.at_ns >= since_s * SECOND)
        return {name: completed[name] / completed.total() for name in self.instances}

    def _run_events(self, until_ns: int) -> None:
        while self._events and self._events[0][0] <= until_ns:
            self.now_ns, _, action = heappop(self._events)
            action()
        self.now_ns = until_ns

    def _after(self, delay_ns: float, action: Callable[[], None]) -> None:
        self._events_count += 1
        heappush(self._events, (self.now_ns + int(delay_ns), self._events_count, action))

    def _call(self) -> None:
        pool = self._pools[int(self._rng.random() * len(self._pools))]
        endpoint = pool.pick()
        pool.start(endpoint)
        instance = self.instances[endpoint.id]
        began_ns = self.now_ns
        if instance.is_failing:
            self._after(FAILS_WITHIN_NS, lambda: self._end(pool, endpoint, began_ns, ok=False))
        elif instance.workers:
            self._serve(instance, pool, endpoint, began_ns)
        else:
            instance.waiting.append((pool, endpoint, began_ns))

    def _serve(
        self, instance: Instance, pool: ServicePool, endpoint: TrackedEndpoint, began_ns: int
    ) -> None:
        instance.workers -= 1

        def served() -> None:
            instance.workers += 1
            ok = self._rng.random() >= instance.failure_rate
            self._end(pool, endpoint, began_ns, ok=ok)
            if instance.waiting:
                self._serve(instance, *instance.waiting.popleft())

        self._after(self._rng.expovariate(1 / instance.work_ns), served)

    def _end(
        self, pool: ServicePool, endpoint: TrackedEndpoint, began_ns: int, *, ok: bool
    ) -> None:
        elapsed_ns = self.now_ns - began_ns
        pool.finish(endpoint, elapsed_ns, "success" if ok else "failed_after_sending")
        self.calls.append(Call(endpoint.id, began_ns, elapsed_ns, ok))


def main() -> None:
    """Print the range of p50, p99 and failure rate over five seeds, for each case and policy."""
    for case in ("all alike", "half of them three times as slow", "one fails within 1 ms"):
        for policy in ("random", "round_robin", "least_response_time"):
            p50s: list[float] = []
            p99s: list[float] = []
            failed: list[float] = []
            for seed in range(1, 6):
                service = SimulatedService(
                    policy, {f"i{i:02}": Instance() for i in range(20)}, consumers=20, seed=seed
                )
                for i, instance in enumerate(service.instances.values()):
                    if case.startswith("half"):
                        instance.work_ns *= 1.5 if i % 2 else 0.5
                    instance.is_failing = case.startswith("one") and i == 0
                service.run(40, calls_per_s=0.7 * 20 * 4 / 0.050)
                calls = [call for call in service.calls if call.at_ns > 10 * SECOND]
                responses = sorted(call.elapsed_ns / 1e6 for call in calls if call.ok)
                p50s.append(responses[len(responses) // 2])
                p99s.append(responses[len(responses) * 99 // 100])
                failed.append(100 * (1 - len(responses) / len(calls)))
            print(
                f"{case:<33} {policy:<20} p50 {min(p50s):4.0f} to {max(p50s):4.0f} ms"
                f"  p99 {min(p99s):4.0f} to {max(p99s):4.0f} ms"
                f"  failed {min(failed):.2f} to {max(failed):.2f} %"
            )


if __name__ == "__main__":
    main()
