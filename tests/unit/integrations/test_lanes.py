"""Marked calls in every adapter, with a real registry and servers.

tests/system/integrations/test_lanes.py tests the server hooks.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
from celery import Celery, signals
from kombu import Exchange, Queue
from opentelemetry import baggage, context

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.hooks import hook_with
from tests.support.lanes import allow_lanes
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from tests.unit.integrations.test_splits import ADAPTERS, IDS, orders
from waypost._calls import route
from waypost._client.settings.lanes import LaneScope, mark_of
from waypost._protocol.calls.baggage import lane_in, with_lane
from waypost._serving.load_meter import LoadMeter
from waypost._serving.measured_apps import MeasuredAsgi, MeasuredWsgi
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.slow

LANES = ("", "", "a", "a", "a", "b")
"""The lane of each instance in ``IDS``."""
ORDINARY, LANE_A, LANE_B = set(IDS[:2]), set(IDS[2:5]), set(IDS[5:])
RAISING = ("grpc", "grpc aio")
"""The clients that raise an exception if the last attempt fails."""


@pytest.fixture
def address(waypost_registry: TemporaryRegistry, tmp_path: Path) -> str:
    allow_lanes(tmp_path, waypost_registry.address, "orders")
    return waypost_registry.address


@pytest.fixture
async def registry(address: str) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(address) as registry:
        yield registry


@contextmanager
def traced(lane: str) -> Iterator[None]:
    token = context.attach(baggage.set_baggage("waypost-lane", lane))
    yield
    context.detach(token)


@pytest.mark.parametrize(
    ("header", "lane"),
    [
        ("waypost-lane=Fix-42", "fix-42"),
        ("user=7, waypost-lane = a ;ttl=1,b=c", "a"),
        ("waypost-lane=a,waypost-lane=b", "b"),
        ("x-waypost-lane=a,note=waypost-lane=b,c=d;waypost-lane=e", ""),
        ("waypost-lane=a~b", ""),
        ("waypost-lane", ""),
    ],
)
def test_mark_is_read_and_replaced(header: str, lane: str) -> None:
    assert lane_in(header) == lane
    assert lane_in(with_lane(header, "z")) == "z"
    assert lane_in(with_lane(header, "")) == ""


def test_nearest_source_decides_the_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_LANE", "Process")
    assert waypost.current_lane() == "process"
    with traced("traced"):
        assert waypost.current_lane() == "traced"
        with LaneScope("request"):
            assert mark_of("waypost-lane=header", "").lane == "header"
        with LaneScope(""):
            assert waypost.current_lane() == "process"
            assert mark_of("waypost-lane=traced,a=b", "").baggage == "a=b"
        with waypost.lane("block"):
            assert waypost.current_lane() == "block"
            assert mark_of("waypost-lane=header", "").lane == "block"
            assert mark_of("waypost-lane=traced,a=b", "").baggage == "waypost-lane=block,a=b"
            with ThreadPoolExecutor() as threads:
                assert threads.submit(waypost.current_lane).result() == "process"
        with waypost.lane(""):
            assert mark_of("waypost-lane=traced,a=b", "process").baggage == "a=b"
    monkeypatch.setenv("WAYPOST_LANE", "fix/42")
    with pytest.raises(waypost.Invalid, match="WAYPOST_LANE is invalid"):
        waypost.current_lane()


async def test_unmarked_request_ignores_inherited_baggage() -> None:
    seen: list[str] = []

    async def asgi(*_: Any) -> None:
        seen.append(waypost.current_lane())

    def wsgi(*_: Any) -> Iterator[bytes]:
        seen.append(waypost.current_lane())
        yield b""

    with traced("previous"):
        app = MeasuredAsgi(asgi, hook_with(LoadMeter()))
        for kind in ("http", "websocket"):
            await app({"type": kind, "path": "/"}, None, None)
        list(MeasuredWsgi(wsgi, hook_with(LoadMeter()))({}, print))

    assert seen == ["", "", ""]


@pytest.mark.parametrize("name", ADAPTERS)
async def test_every_attempt_stays_in_its_lane(name: str, registry: waypost.Registry) -> None:
    async with orders(name, registry, LANES) as (send, faults):
        faults += ["500", "500"]
        assert set(await send({"baggage": "user=7,waypost-lane=a"})) == LANE_A
        with waypost.lane(""):
            assert set(await send({"baggage": "waypost-lane=a"})) <= ORDINARY
        with waypost.lane("b"):
            assert set(await send({"baggage": "waypost-lane=a"})) == LANE_B
            faults.append("500")
            with pytest.raises(grpc.RpcError) if name in RAISING else nullcontext():
                assert set(await send()) == LANE_B
        with traced("b"):
            assert set(await send()) == LANE_B
        with waypost.lane("unknown"):
            assert set(await send()) <= ORDINARY
        faults.append("500")
        assert set(await send()) == ORDINARY


@pytest.mark.parametrize("name", CALLERS)
async def test_mark_is_merged_and_sent_only_to_services(
    name: str, registry: waypost.Registry
) -> None:
    async with replicas(count=2) as servers, caller(name) as call:
        await registry.register("orders", host="127.0.0.1", port=servers.ports[0], lane="a")
        other_host = f"http://127.0.0.1:{servers.ports[1]}/"

        async def sent(*faults: str, url: str = "http://orders.waypost/") -> list[str]:
            servers.faults += faults
            head = (await call("GET", url, None, {"Baggage": "user=7"})).text
            return [line for line in head.splitlines() if line.startswith("baggage")]

        with waypost.lane("a"):
            assert await sent() == await sent("/moved") == ["baggage: waypost-lane=a,user=7"]
            assert await sent(other_host) == await sent(url=other_host) == ["baggage: user=7"]


async def test_consumer_sends_no_mark_to_the_target_of_a_redirect(
    registry: waypost.Registry,
) -> None:
    async with replicas(count=2) as servers:
        await registry.register("orders", host="127.0.0.1", port=servers.ports[0], lane="a")

        def sent() -> str:
            with waypost.lane("a"), waypost.ServiceConsumer("orders") as consumer:
                return consumer.call_service(consumer.get_service_url(), follow_redirects=True).text

        servers.faults += ["/moved", "", f"http://127.0.0.1:{servers.ports[1]}/"]
        assert "waypost-lane=a" in await asyncio.to_thread(sent)
        assert "baggage" not in await asyncio.to_thread(sent)


async def test_lane_is_found_if_the_name_is_also_a_host(
    registry: waypost.Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(route, "is_machine", lambda _: True)
    await registry.register("orders", host="127.0.0.1", port=9, lane="a")
    find = waypost.Balancer(registry)._router.find_async

    assert await find("orders") is None
    assert await find("orders", mark=mark_of("", "b")) is None
    assert (await find("orders", mark=mark_of("", "a"))).service.name == "orders~a"


async def test_unhealthy_lane_fails_until_it_is_gone(registry: waypost.Registry) -> None:
    await registry.register("orders", host="127.0.0.1", port=9, id="ordinary")
    laptop = await registry.register("orders", host="127.0.0.1", port=9, id="laptop", lane="A")
    await (service := registry.service("orders")).ready()

    def picked() -> str:
        try:
            return service.pick().id
        except waypost.NoInstance as error:
            return str(error)

    assert picked() == "ordinary"
    with waypost.lane("a"):
        async with service.call() as instance:
            assert instance.id == picked() == "laptop"
        await laptop.set_health("critical")
        await wait_until(lambda: "orders~a is healthy" in picked(), "the lane has failed")
        await registry.deregister("orders~a", "laptop")
        await wait_until(lambda: picked() == "ordinary", "the lane is gone")


async def test_marked_failures_eject_no_instance_for_ordinary_calls(
    registry: waypost.Registry,
) -> None:
    for id_ in "abc":
        await registry.register("orders", host="127.0.0.1", port=9, id=id_)
    service = registry.service("orders", policy="round_robin")

    async def fail_at_a() -> set[str]:
        for _ in range(60):
            with suppress(KeyError):
                async with service.call() as instance:
                    if instance.id == "a":
                        raise KeyError
        with waypost.lane(""):
            return {service.pick().id for _ in range(9)}

    with waypost.lane("broken"):
        assert await fail_at_a() == {"a", "b", "c"}
    assert await fail_at_a() == {"b", "c"}


def test_variable_applies_to_blocking_clients(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with waypost.connect(address) as ordinary, waypost.ServiceRegistry() as simple:
        ordinary.register("orders", host="127.0.0.1", port=9)
        monkeypatch.setenv("WAYPOST_LANE", "a")
        with waypost.ServiceProvider("orders", "http://127.0.0.2:9", simple):
            assert simple.get_service("orders") == "http://127.0.0.2:9"
            with waypost.lane(""):
                assert simple.get_service("orders") == "http://127.0.0.1:9"
        assert not ordinary.resolve("orders~a").instances

        own = ordinary.register("orders", host="127.0.0.1", port=9).instance
        assert own.service == "orders~a"
        ordinary.drain("orders", own.id)
        ordinary.undrain("orders", own.id)
        ordinary.deregister("orders", own.id)
        with pytest.raises(waypost.Rejected, match="does not allow lanes"):
            ordinary.register("billing", host="127.0.0.1", port=9)
        assert not ordinary.resolve("billing", health="any").instances


def test_task_goes_to_its_lane_only_if_a_worker_there_has_its_queue(address: str) -> None:
    app = waypost.celery.sends_to(Celery(broker="memory://", set_as_current=False), "orders")
    topics = Exchange("topics", "topic")
    app.conf.task_queues = [Queue("celery"), Queue("mail", topics, "mail.new"), Queue("reports")]
    app.conf.task_routes = {"report": {"queue": "reports"}}
    sent: list[tuple[str, str]] = []

    def note(routing_key: str, headers: dict[str, str], **_: object) -> None:
        sent.append((routing_key, headers.get("baggage", "")))

    signals.after_task_publish.connect(note)
    with waypost.connect(address) as registry, app:
        registry.register("orders", port=9, lane="a", tags=["celery~a", "mail~a"])
        with waypost.lane("a"):
            app.send_task("any")
            app.send_task("any", exchange="topics", routing_key="mail.new")
            app.send_task("report", headers={"baggage": "user=7"})
        app.send_task("any", headers={"baggage": "waypost-lane=b"})
        app.send_task("any")
    signals.after_task_publish.disconnect(note)

    assert sent == [
        ("celery~a", "waypost-lane=a"),
        ("mail~a", "waypost-lane=a"),
        ("reports", "waypost-lane=a,user=7"),
        ("celery", "waypost-lane=b"),
        ("celery", ""),
    ]
