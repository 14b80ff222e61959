"""Tests for instance selection and failure tracking in sequential calls on virtual time."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from random import Random

import pytest

from tests.unit.client.balance.records import record
from waypost._base.os.client_thread import ClientLoop
from waypost._base.protocol.calls.call_settings import DEFAULT_POLICY
from waypost._client.balance.policy_names import POLICIES
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.service import LiveService
from waypost.model import Query

MS = 1_000_000
SECOND = 1_000 * MS
SEEDS = pytest.mark.parametrize("seed", range(5))
Responder = Callable[[int], float | None]
"""A function that returns the duration of an instance's n-th call in ms, or None if it hangs."""


def steady(call: int) -> float:
    return 20


def hangs(call: int) -> None:
    return None


def slow_at_first(call: int) -> float:
    return 20 if call else 1_500


class IdleClient:
    """A fake client that never updates its views."""

    def last_contact_at_ms(self) -> int:
        return 0


class Consumer:
    """A consumer that calls the instances of a service, each for at most ``deadline_ms``."""

    def __init__(
        self,
        responses: dict[str, Responder],
        loop: asyncio.AbstractEventLoop,
        seed: int,
        policy: str = DEFAULT_POLICY,
    ) -> None:
        self.responses = responses
        self.deadline_ms = 1e9
        self.abort_error: BaseException = asyncio.CancelledError()
        self.now_ns = 0
        self.calls: Counter[str] = Counter()
        live_view = LiveView("orders", IdleClient())
        live_view.view.replace("", 1, [record(name) for name in responses])
        self.service = LiveService(
            live_view,
            Query(health="any"),
            policy,
            client_loop=ClientLoop(loop),
            random=Random(seed).random,
            clock_ns=lambda: self.now_ns,
            timeout_s=1,
            pauses=IdleClient(),
        )

    def call(self, count: int, *, pause_ms: float = 30) -> Counter[str]:
        """Make sequential calls, and return the number that each instance received."""
        before = self.calls.copy()
        for _ in range(count):
            endpoint = self.service.pool.pick()
            begun = self.service.begin(endpoint)
            took_ms = self.responses[endpoint.id](self.calls[endpoint.id])
            self.calls[endpoint.id] += 1
            is_late = took_ms is None or took_ms > self.deadline_ms
            self.now_ns += int((self.deadline_ms if is_late else took_ms or 0) * MS)
            self.service.end_block(begun, self.abort_error if is_late else None)
            self.now_ns += int(pause_ms * MS)
        return self.calls - before


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


@SEEDS
@pytest.mark.parametrize("abort_error", [asyncio.CancelledError(), TimeoutError()], ids=repr)
@pytest.mark.parametrize(("deadline_ms", "pause_ms"), [(200, 0), (50, 0), (200, 1_000)])
@pytest.mark.parametrize("policy", POLICIES)
def test_hung_instance_gets_at_most_five_of_sixty_calls(
    policy: str,
    loop: asyncio.AbstractEventLoop,
    seed: int,
    abort_error: BaseException,
    deadline_ms: float,
    pause_ms: float,
) -> None:
    consumer = Consumer(
        {"hangs": hangs, "healthy": lambda call: 20 if call else 45}, loop, seed, policy
    )
    consumer.deadline_ms = deadline_ms
    consumer.abort_error = abort_error

    assert consumer.call(60, pause_ms=pause_ms)["hangs"] <= 5


@SEEDS
@pytest.mark.parametrize("others", [slow_at_first, steady])
@pytest.mark.parametrize("policy", POLICIES)
def test_equal_replicas_share_calls_after_a_slow_first_call(
    policy: str, loop: asyncio.AbstractEventLoop, seed: int, others: Responder
) -> None:
    consumer = Consumer({"a": slow_at_first, "b": others}, loop, seed, policy)
    while consumer.now_ns < 10 * SECOND:
        consumer.call(1)

    for _ in range(5):
        assert 70 <= consumer.call(200)["a"] <= 130


@SEEDS
def test_equal_replicas_share_calls_despite_random_latencies(
    loop: asyncio.AbstractEventLoop, seed: int
) -> None:
    rng = Random(f"not the policy's {seed}")

    def respond(call: int) -> float:
        return rng.expovariate(1 / 20)

    consumer = Consumer({"a": respond, "b": respond}, loop, seed)

    for _ in range(5):
        assert 70 <= consumer.call(200)["a"] <= 130


@SEEDS
def test_recovered_instance_regains_its_share(loop: asyncio.AbstractEventLoop, seed: int) -> None:
    consumer = Consumer({"a": steady, "b": steady}, loop, seed)
    consumer.deadline_ms = 200
    consumer.call(200)
    consumer.responses["a"] = hangs
    assert consumer.call(400)["a"] <= 3

    consumer.responses["a"] = steady
    recovered_ns = consumer.now_ns
    while consumer.now_ns < recovered_ns + 35 * SECOND:
        consumer.call(1)

    assert 70 <= consumer.call(200)["a"] <= 130


@SEEDS
def test_instances_share_calls_after_all_have_hung(
    loop: asyncio.AbstractEventLoop, seed: int
) -> None:
    consumer = Consumer({"a": hangs, "b": hangs}, loop, seed)
    consumer.deadline_ms = 200
    consumer.call(50)

    consumer.responses.update(a=steady, b=steady)

    assert 70 <= consumer.call(200)["a"] <= 130


@SEEDS
def test_frequent_early_cancellations_do_not_starve_an_instance(
    loop: asyncio.AbstractEventLoop, seed: int
) -> None:
    rng = Random(f"not the policy's {seed}")
    consumer = Consumer({"a": steady, "b": steady}, loop, seed)
    consumer.call(20)

    calls: Counter[str] = Counter()
    for _ in range(1_000):
        consumer.deadline_ms = 60 * rng.random()
        calls += consumer.call(1)

    assert 350 <= calls["a"] <= 650
