"""Simulates how retries affect a service that stalls, or that loses one instance.

The consumers run the shipped code (``AsyncCall``, its budget and the pool) on virtual time. Only
the network and the instances are models. An instance serves its queue in order, and does not notice
that a client has left. Calls arrive at random, at the same total rate for any number of processes.
"""

import asyncio
import logging
import selectors
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf, isfinite
from random import Random
from statistics import fmean
from typing import Literal, NamedTuple
from unittest.mock import patch

from waypost import Balancer
from waypost._base.os.client_thread import ClientLoop
from waypost._base.protocol.calls.call_settings import DEFAULT_POLICY
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.balancer import router_of
from waypost._client.calls.call import AsyncCall
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost._client.consumer.service import LiveService
from waypost._client.core import ClientCore
from waypost._client.settings.options import ConnectOptions
from waypost.model import Instance, Query

FAULT_S, STALL_S = 3.0, 6.0
"""When the fault begins, and how long a stall lasts."""
NORMAL_BACKLOG_S = 0.5
"""The average queue below which a service has recovered. It is a quarter of the timeout."""
NETWORK_S = 0.001
SEEDS = range(20, 30)
"""The constants of the retry budget were tuned with other seeds."""
PROCESSES = (1, 20, 200, 0)

Fault = Literal["stall", "dead", "hung", "fails", "all reject", "all fail"]


class _SkippingSelector(selectors.SelectSelector):
    now_s = 1_000.0  # The package uses 0 for "never".

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.now_s += timeout or 0
        return []


class _SkippingLoop(asyncio.SelectorEventLoop):
    """Skips to its next timer. ``tests.virtual`` would slow the clocks of the other benchmarks."""

    def __init__(self) -> None:
        self._clock = _SkippingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s


def now_s() -> float:
    return asyncio.get_running_loop().time()


def now_ns() -> int:
    return round(now_s() * 1e9)


class Scenario(NamedTuple):
    fault: Fault
    processes: int
    """The number of consumer processes, or 0 for a new process for each call."""
    load: float
    """The calls as a share of the capacity of all instances."""
    attempt_timeout_s: float | None = None
    instances: int = 3
    calls_per_s: float = 30
    timeout_s: float = 2
    """The caller's own timeout."""
    max_attempts: int | None = None

    @property
    def duration_s(self) -> float:
        """Return a time that is more than twice as long as a recovery without retries."""
        return FAULT_S + STALL_S * (3 / (1 - self.load) if self.fault == "stall" else 3)


class Result(NamedTuple):
    recovery_s: float
    """The time from the end of the stall until the queues are normal for good, or infinity."""
    failed: float
    attempts_per_call: float


class Response(NamedTuple):
    status: int


class Instances:
    """The queues of a service's instances. A fault of one instance affects the first."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario, self.began_s = scenario, now_s()
        self._work_s = scenario.instances * scenario.load / scenario.calls_per_s
        self._free_s = [0.0] * scenario.instances
        self.attempts, self.timeout_s = 0, scenario.timeout_s

    def backlog_s(self) -> float:
        """Return the average time that the instances need for their queues."""
        return fmean(max(free_s - (now_s() - self.began_s), 0) for free_s in self._free_s)

    async def serve(self, index: int, limit_s: float) -> Response:
        fault, at_s = self._scenario.fault, now_s() - self.began_s
        is_broken, wait_s = at_s >= FAULT_S and index == 0, NETWORK_S
        if is_broken and fault == "dead":
            raise ConnectionRefusedError
        self.attempts += 1
        status = 200
        if is_broken and fault == "hung":
            wait_s = 3_600
        elif (is_broken and fault == "fails") or (at_s >= FAULT_S and fault.startswith("all ")):
            status = 503 if fault == "all reject" else 500
        else:
            begins_s = max(self._free_s[index], at_s)
            if fault == "stall" and FAULT_S <= begins_s < FAULT_S + STALL_S:
                begins_s = FAULT_S + STALL_S
            self._free_s[index] = begins_s + self._work_s
            wait_s += self._free_s[index] - at_s
        async with asyncio.timeout(min(limit_s, self.timeout_s)):
            await asyncio.sleep(wait_s)
        return Response(status)


class SimulatedCall(AsyncCall[Response]):
    """The adapter for the simulated instances, which makes a GET."""

    status_field = "status"

    def __init__(self, router: CallRouter, route: Route, instances: Instances) -> None:
        super().__init__(router, route, "GET", can_resend=True, timeout_s=instances.timeout_s)
        self._instances = instances

    async def send(self, endpoint: TrackedEndpoint) -> Response:
        return await self._instances.serve(int(endpoint.id), self.limit_s)

    def target(self) -> str:
        return "/"

    def headers(self) -> list[tuple[str, str]]:
        return []

    def classify(self, error: Exception) -> Outcome:
        return "failed_after_sending" if self.is_timeout(error) else "failed_before_sending"

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, TimeoutError)

    def no_instance(self, why: str) -> Exception:
        return ConnectionError(why)


class SimulatedRoute(Route):
    """A process's route, which has no registry to wait for."""

    async def catch_up(self, time_left_s: float = 0.0) -> None:
        return


@contextmanager
def _virtual_clock() -> Iterator[None]:
    """Make the retry code read the loop's clock. It is not injected, which would slow each call."""
    with ExitStack() as stack:
        for name, module in list(sys.modules.items()):
            if name.startswith("waypost._client.calls."):
                for function, clock in (("monotonic", now_s), ("monotonic_ns", now_ns)):
                    if hasattr(module, function):
                        stack.enter_context(patch.object(module, function, clock))
        stack.enter_context(patch.object(logging.getLogger("waypost.client"), "disabled", True))
        yield


async def _simulate(scenario: Scenario, seed: int) -> Result:
    static = (Instance("orders", str(n), "127.0.0.1", n + 1) for n in range(scenario.instances))
    client = ClientCore(ConnectOptions(addresses=(), static=tuple(static), reports_traffic=False))
    view = client.views.follow("orders")
    await view.ready(1)
    router = router_of(
        Balancer(max_attempts=scenario.max_attempts, attempt_timeout=scenario.attempt_timeout_s)
    )
    arrivals, picks = Random(seed), Random(-seed - 1)

    def start_process() -> Route:
        service = LiveService(
            view,
            Query(health="any"),
            DEFAULT_POLICY,
            client_loop=ClientLoop(asyncio.get_running_loop()),
            random=picks.random,
            clock_ns=now_ns,
            timeout_s=1,
            pauses=client.pauses,
        )
        return SimulatedRoute(service)

    async def call(route: Route) -> bool:
        try:
            return (await SimulatedCall(router, route, instances).run()).status == 200
        except OSError:
            return False

    routes, instances = [start_process() for _ in range(scenario.processes)], Instances(scenario)
    calls, recovery_s = list[asyncio.Task[bool]](), None
    while (at_s := now_s() - instances.began_s) < scenario.duration_s:
        after_s = at_s - FAULT_S - STALL_S
        if recovery_s is None and after_s > 0 and instances.backlog_s() < NORMAL_BACKLOG_S:
            recovery_s = after_s
        elif instances.backlog_s() > scenario.timeout_s:  # The overload has returned.
            recovery_s = None
        index = int(arrivals.random() * scenario.processes)
        calls.append(asyncio.create_task(call(routes[index] if routes else start_process())))
        await asyncio.sleep(arrivals.expovariate(scenario.calls_per_s))
    failed = (await asyncio.gather(*calls)).count(False)
    await client.close()
    return Result(recovery_s or inf, failed, instances.attempts / len(calls))


def simulate(scenario: Scenario, seeds: range = SEEDS) -> Result:
    """Run a scenario once for each seed, and return the averages."""
    results = []
    with _virtual_clock():
        for seed in seeds:
            with asyncio.Runner(loop_factory=_SkippingLoop) as runner:
                results.append(runner.run(_simulate(scenario, seed)))
    return Result(*map(fmean, zip(*results, strict=True)))


def _recovery(scenario: Scenario) -> str:
    result, control = simulate(scenario), simulate(scenario._replace(max_attempts=1))
    ratio = result.recovery_s / control.recovery_s
    failed = f"{result.failed:.0f} / {control.failed:.0f}"
    return f"{ratio:.2f} ({failed})" if isfinite(ratio) else f"none ({failed})"


def _failures(scenario: Scenario) -> str:
    result = simulate(scenario)
    return f"{result.failed:.1f} ({result.attempts_per_call:.2f})"


def _print_table(rows: dict[str, Scenario], cell: Callable[[Scenario], str]) -> None:
    print("| Scenario | 1 process | 20 | 200 | One per call |\n|---|---:|---:|---:|---:|")
    for name, scenario in rows.items():
        cells = (cell(scenario._replace(processes=processes)) for processes in PROCESSES)
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    print("Recovery time relative to no retries (failed calls with / without retries)")
    stall = Scenario("stall", 1, 0.65)
    stalls = {f"{load:.0%} load": stall._replace(load=load) for load in (0.5, 0.65, 0.8)}
    stalls |= {
        "65%, timeout of 10 s": stall._replace(timeout_s=10),
        "65%, 10 instances, 100 calls/s": stall._replace(instances=10, calls_per_s=100),
        "60%, 2 instances, 3 calls/s": stall._replace(load=0.6, instances=2, calls_per_s=3),
        "65%, attempt timeout of 2 s in 4 s": stall._replace(attempt_timeout_s=2, timeout_s=4),
    }
    _print_table(stalls, _recovery)
    print("\nFailed calls (attempts per call)")
    faults = {
        "One is dead, 50%": Scenario("dead", 1, 0.5),
        "One returns 500, 50%": Scenario("fails", 1, 0.5),
        "One hangs, 50%": Scenario("hung", 1, 0.5),
        "One hangs, 50%, attempt timeout of 1 s": Scenario("hung", 1, 0.5, attempt_timeout_s=1),
        "All return 503": Scenario("all reject", 1, 0.5),
    }
    _print_table(faults, _failures)
