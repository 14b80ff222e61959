"""Tests for the simple API that the README introduces."""

import os
import socket
import sys
import textwrap
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import httpx2
import pytest

from tests.support.echo_app import App
from tests.support.processes import run_process
from waypost._base.net.host_port import split_host_port
from waypost._client.consumer import subscribers
from waypost._client.lifecycle.sockets import own_listener
from waypost.errors import Invalid, NoInstance, Unavailable
from waypost.model import Instance
from waypost.simple import ServiceConsumer, ServiceProvider, ServiceRegistry, _consumer, _registry
from waypost.simple._urls import origin_of, url_of


@pytest.fixture
def app() -> Iterator[App]:
    app = App()
    yield app
    app.close()


@pytest.fixture(scope="module")
def registry() -> Iterator[ServiceRegistry]:
    with ServiceRegistry(embedded=True) as registry:
        yield registry


def test_instance_is_found_until_it_is_deregistered(registry: ServiceRegistry) -> None:
    assert registry.get_service("s1") is None
    assert registry.get_services("s1") == []

    registry.register("s1", "http://127.1.0.1:9001")
    registry.register("s1", "http://127.1.0.1:9001")
    registry.register("s1", "http://127.1.0.2:9001", weight=2, zone="a")

    assert sorted(registry.get_services("s1")) == ["http://127.1.0.1:9001", "http://127.1.0.2:9001"]
    assert registry.get_service("s1") in registry.get_services("s1")
    registry.deregister("s1", "http://127.1.0.1:9001")
    assert registry.get_services("s1") == ["http://127.1.0.2:9001"]
    assert registry.get_service("s1") == "http://127.1.0.2:9001"
    registry.deregister("s1", "http://127.1.0.2:9001")
    registry.deregister("s1", "http://127.1.0.2:9001")
    assert registry.get_service("s1") is None


def test_urls_are_built_once_for_each_change(
    registry: ServiceRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = Mock(side_effect=url_of)
    monkeypatch.setattr(_registry, "url_of", build)
    registry.register("listed", "http://127.1.0.1:1")

    registry.get_services("listed").clear()

    assert registry.get_services("listed") == ["http://127.1.0.1:1"]
    assert build.call_count == 1


def test_registrations_share_a_refresh_that_the_next_lookup_awaits(
    registry: ServiceRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Throttle the refreshes, as for a large service.
    monkeypatch.setattr(subscribers, "THROTTLE_FROM_S", -1)
    monkeypatch.setattr(subscribers, "THROTTLE_FACTOR", 1e9)
    monkeypatch.setattr(subscribers, "THROTTLE_MAX_S", 600)
    urls = [f"http://127.1.0.1:{port}" for port in range(1, 6)]
    assert registry.get_services("large") == []
    refresh = Mock()
    registry._view("large")._ready().live_view.subscribers.refreshes.append(refresh)

    for url in urls:
        registry.register("large", url)

    assert sorted(registry.get_services("large")) == urls
    assert refresh.call_count == 1
    for url in urls:
        registry.deregister("large", url)
    assert registry.get_service("large") is None


def test_consumer_remembers_a_limited_number_of_urls(
    registry: ServiceRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_consumer, "CHOSEN_PRUNE_ABOVE", 2)
    monkeypatch.setattr(_consumer, "CHOSEN_MAX", 4)
    for port in range(1, 7):
        registry.register("many", f"http://127.1.0.1:{port}")
    with ServiceConsumer("many", registry, policy="round_robin") as consumer:
        picked = [consumer.get_service_url() for _ in range(6)]
        assert list(consumer._chosen) == picked[2:]

        for url in picked:
            registry.deregister("many", url)
        registry.register("many", "http://127.1.0.1:7")
        new = consumer.get_service_url()

        assert list(consumer._chosen) == [picked[-1], new]


def test_policies_are_chosen_by_name(registry: ServiceRegistry) -> None:
    for port in (1, 2, 3):
        registry.register("s2", f"http://127.1.0.1:{port}")

    turns = [registry.get_service("s2", "round_robin") for _ in range(6)]

    assert set(turns[:3]) == set(turns[3:]) == set(registry.get_services("s2"))
    with pytest.raises(Invalid, match="policy"):
        registry.get_service("s2", "best")


@pytest.mark.parametrize(
    "url",
    [
        "http://127.1.0.1:9001",
        "https://orders.example.com",
        "https://orders.example.com:8443/api/v1",
        "http://127.1.0.1/",
        "http://[2001:db8::1]:9001/x",
        "grpc://127.1.0.1:50051",
    ],
)
def test_registered_url_is_returned_unchanged(registry: ServiceRegistry, url: str) -> None:
    with ServiceProvider("s3", url, registry):
        assert registry.get_services("s3") == [url]
        assert registry.get_service("s3") == url
    assert registry.get_services("s3") == []


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("127.1.0.1:9001", "scheme or host is missing"),
        ("http://", "scheme or host is missing"),
        ("http://h:99999", "out of range"),
        ("grpc://h", "no default port"),
        ("http://user:secret@h:1", "user"),
        ("http://h:1/?q=1", "query"),
        ("http://h:1/#x", "fragment"),
        ("http://a_b$:1", "host"),
    ],
)
def test_malformed_url_is_rejected(registry: ServiceRegistry, url: str, message: str) -> None:
    for method in (
        lambda: registry.register("s4", url),
        lambda: registry.deregister("s4", url),
        lambda: ServiceProvider("s4", url, registry),
    ):
        with pytest.raises(Invalid, match=message):
            method()


@pytest.mark.parametrize(
    ("url", "origin"),
    [
        ("HTTP://a:1/b://c", "http://a:1"),
        ("https://[::1]:2?to=http://a:1", "https://[::1]:2"),
        ("http://a:1@b#c", "http://a:1@b"),
        ("/to/http://a:1", ""),
    ],
)
def test_origin_ends_before_the_path(url: str, origin: str) -> None:
    assert origin_of(url) == origin


def test_scheme_defaults_to_http() -> None:
    assert url_of(Instance("s", "i", "127.1.0.1", 9001)) == "http://127.1.0.1:9001"
    assert url_of(Instance("s", "i", "127.1.0.1", 80)) == "http://127.1.0.1"


def test_client_can_deregister_the_url_of_another_client(registry: ServiceRegistry) -> None:
    url = "http://127.1.0.1:9001/x"
    with ServiceRegistry(registry.address) as other:
        other.register("s5", url)
        registry.deregister("s5", "http://127.1.0.1:9001/y")
        assert registry.get_services("s5") == [url]

        registry.deregister("s5", url)

        assert registry.get_services("s5") == []


def test_call_service_passes_path_method_and_options(registry: ServiceRegistry, app: App) -> None:
    with (
        ServiceProvider("s6", f"{app.url}/base", registry),
        ServiceConsumer(registry) as consumer,
    ):
        url = consumer.get_service_url("s6")
        assert url == f"{app.url}/base"
        assert consumer.call_service(url).text == "GET /base"
        response = consumer.call_service(
            f"{url}/orders", method="POST", json={"a": 1}, params={"page": 2}, timeout=5
        )
        assert response.status_code == 200
        assert response.text == "POST /base/orders?page=2"
        assert consumer.call_service(app.url + "/other").text == "GET /other"


def test_proxy_variable_does_not_apply_to_providers(
    registry: ServiceRegistry, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", app.url)
    with ServiceProvider("proxied", app.url, registry), ServiceConsumer(registry) as consumer:
        url = consumer.get_service_url("proxied")

        # Only a request to a proxy has the whole URL in its first line.
        assert consumer.call_service(url).text == "GET /"
        assert consumer.call_service(url, method="POST").text == "POST /"
        assert consumer.call_service("http://example.test/").text == "GET http://example.test/"


@pytest.mark.slow
def test_failing_provider_is_avoided(registry: ServiceRegistry) -> None:
    good, bad = App(), App()
    bad.status = 503
    try:
        with ServiceConsumer(registry) as consumer:
            for app in (good, bad):
                registry.register("s7", app.url)
            for _ in range(60):
                consumer.call_service(consumer.get_service_url("s7"))

            assert len(bad.requests) < 20  # An even share is 30, and runs vary from 5 to 11.
            service = registry._view("s7")._wrapped()
            assert all(endpoint.in_flight == 0 for endpoint in service.pool.endpoints)
    finally:
        good.close()
        bad.close()


def url_at(consumer: ServiceConsumer, service: str, app: App) -> str:
    """Pick providers in turn until the one at ``app`` is chosen."""
    urls = (consumer.get_service_url(service) for _ in range(10))
    return next(url for url in urls if url.startswith(app.url))


@pytest.mark.slow
def test_unreachable_provider_is_avoided(registry: ServiceRegistry, app: App) -> None:
    dead = App()
    dead.close()
    with ServiceConsumer(registry) as consumer:
        for url in (app.url, dead.url):
            registry.register("s8", url)
        chosen: list[str] = []
        for _ in range(40):
            chosen.append(consumer.get_service_url("s8"))
            consumer.call_service(chosen[-1])

        assert chosen.count(dead.url) < 10
        assert len(app.requests) == 40


def test_unsent_request_goes_to_another_provider(registry: ServiceRegistry, app: App) -> None:
    dead = App()
    dead.close()
    registry.register("failover", f"{app.url}/new")
    registry.register("failover", f"{dead.url}/old")
    with ServiceConsumer(registry, policy="round_robin") as consumer:
        url = url_at(consumer, "failover", dead)

        assert consumer.call_service(f"{url}/orders?a=1", "POST").text == "POST /new/orders?a=1"
        with pytest.raises(httpx2.ConnectError):
            consumer.call_service(f"{dead.url}/older")


@pytest.mark.slow
def test_connection_error_names_the_address(registry: ServiceRegistry) -> None:
    dead = App()
    dead.close()
    registry.register("unreachable", dead.url)
    with ServiceConsumer(registry) as consumer:
        url = url_at(consumer, "unreachable", dead)

        with pytest.raises(httpx2.ConnectError, match=f"at {dead.url.removeprefix('http://')}"):
            consumer.call_service(url)


@pytest.mark.parametrize(
    ("method", "options", "status"),
    [
        ("GET", {}, 200),
        ("POST", {}, 503),
        ("POST", {"headers": {"Idempotency-Key": "1"}}, 200),
        ("GET", {"content": iter(list[bytes]()), "headers": {"Content-Length": "0"}}, 503),
    ],
)
def test_only_repeatable_request_is_retried_after_server_error(
    registry: ServiceRegistry, app: App, method: str, options: dict[str, Any], status: int
) -> None:
    with (
        closing(App()) as failing,
        ServiceProvider(name := f"retry-{failing.server.server_port}", app.url, registry),
        ServiceProvider(name, failing.url, registry),
        ServiceConsumer(registry, policy="round_robin") as consumer,
    ):
        failing.status = 503
        response = consumer.call_service(url_at(consumer, name, failing), method, **options)

        assert response.status_code == status
        assert len(failing.requests) == 1


def test_post_is_not_repeated_when_its_redirect_is_unreachable(
    registry: ServiceRegistry, app: App
) -> None:
    dead = App()
    dead.close()
    with closing(App()) as first, ServiceConsumer(registry, policy="round_robin") as consumer:
        first.status, first.location = 303, dead.url
        for url in (first.url, app.url):
            registry.register("redirecting", url)
        url = url_at(consumer, "redirecting", first)

        with pytest.raises(httpx2.ConnectError):
            consumer.call_service(url, "POST", follow_redirects=True)
        assert (len(first.requests), app.requests) == (1, [])


def test_post_is_not_repeated_when_its_body_raises(registry: ServiceRegistry, app: App) -> None:
    def body() -> Iterator[bytes]:
        yield b"first half"
        raise httpx2.ConnectError("refused", request=httpx2.Request("GET", "http://other/"))

    with closing(App()) as first, ServiceConsumer(registry, policy="round_robin") as consumer:
        for url in (first.url, app.url):
            registry.register("uploading", url)

        with pytest.raises(httpx2.ConnectError):
            consumer.call_service(url_at(consumer, "uploading", first), "POST", content=body())
        assert app.requests == []


def test_request_never_fails_over_to_another_service(registry: ServiceRegistry, app: App) -> None:
    dead = App()
    dead.close()
    for service, url in (("shop", dead.url), ("bills", dead.url), ("bills", app.url)):
        registry.register(service, url)
    with ServiceConsumer(registry, policy="round_robin") as consumer:
        url = consumer.get_service_url("shop")
        url_at(consumer, "bills", dead)

        with pytest.raises(httpx2.ConnectError):
            consumer.call_service(url)


def test_invalid_call_does_not_count_against_the_provider(
    registry: ServiceRegistry, app: App
) -> None:
    with ServiceConsumer(registry) as consumer:
        registry.register("s17", app.url)
        consumer.call_service(consumer.get_service_url("s17"))
        for _ in range(10):
            with pytest.raises(TypeError, match="jsn"):
                consumer.call_service(consumer.get_service_url("s17"), jsn={})

        service = registry._view("s17")._wrapped()
        assert all(endpoint.failed_at_ns is None for endpoint in service.pool.endpoints)


def test_service_without_providers_raises_no_instance(registry: ServiceRegistry) -> None:
    with (
        ServiceConsumer(registry) as consumer,
        pytest.raises(NoInstance, match="s9"),
    ):
        consumer.get_service_url("s9")


def test_provider_can_be_restarted(registry: ServiceRegistry) -> None:
    provider = ServiceProvider("s10", "http://127.1.0.1:1", registry)
    for _ in range(3):
        assert provider.start() is provider
        provider.start()
        assert registry.get_services("s10") == ["http://127.1.0.1:1"]
        provider.stop()
        provider.stop()
        assert registry.get_services("s10") == []


def test_provider_and_consumer_default_to_the_environment(
    registry: ServiceRegistry, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WAYPOST", registry.address)

    with ServiceProvider("s11", app.url), ServiceConsumer() as consumer:
        assert consumer.call_service(consumer.get_service_url("s11")).status_code == 200

    assert registry.get_services("s11") == []


@pytest.mark.slow
def test_registry_and_consumer_are_thread_safe(registry: ServiceRegistry, app: App) -> None:
    with ServiceConsumer(registry) as consumer, ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: registry.register("s12", app.url), range(8)))
        assert registry.get_services("s12") == [app.url]
        assert len(registry._client.resolve("s12").records) == 1

        def call(_: int) -> str:
            return consumer.call_service(consumer.get_service_url("s12")).text

        assert set(threads.map(call, range(50))) == {"GET /"}


@pytest.mark.slow
def test_embedded_registry_serves_others_until_it_is_closed() -> None:
    with ServiceRegistry(embedded=True) as owner:
        with ServiceRegistry(owner.address) as guest:
            guest.register("s13", "http://127.1.0.1:1")
            assert owner.get_services("s13") == ["http://127.1.0.1:1"]
        address = split_host_port(owner.address)
        assert own_listener(address[1])
    owner.close()

    assert not own_listener(address[1])  # Another process may already listen there.
    with ServiceRegistry("127.0.0.1:1", timeout=1) as late, pytest.raises(Unavailable):
        late.register("s13", "http://127.1.0.1:1", wait=0)
    with pytest.raises(Invalid, match="embedded"):
        ServiceRegistry("127.0.0.1:1", embedded=True)


@pytest.mark.slow
def test_process_exit_deregisters_without_output(registry: ServiceRegistry) -> None:
    program = textwrap.dedent("""
        from waypost import ServiceConsumer, ServiceProvider, ServiceRegistry
        own = ServiceRegistry(embedded=True)
        ServiceProvider("s14", "http://127.1.0.1:1", own).start()
        assert ServiceConsumer(own).get_service_url("s14") == "http://127.1.0.1:1"
        ServiceProvider("s14", "http://127.1.0.1:2").start()
    """)
    result = run_process(
        [sys.executable, "-W", "error", "-c", program],
        env=os.environ | {"WAYPOST": registry.address},
    )

    assert result == (0, "", "")
    assert registry.get_services("s14") == []


def test_invalid_timeout_leaves_no_embedded_registry_running() -> None:
    def registries() -> set[threading.Thread]:
        return {each for each in threading.enumerate() if each.name == "waypost-registry"}

    before = registries()
    with ServiceRegistry(embedded=True):
        assert registries() - before
    with pytest.raises(Invalid, match="timeout"):
        ServiceRegistry(embedded=True, timeout=0)

    assert registries() <= before


@pytest.mark.slow
def test_consumer_can_be_bound_to_one_service(
    registry: ServiceRegistry, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WAYPOST", registry.address)
    with ServiceProvider("s15", app.url) as provider, ServiceConsumer("s15") as consumer:
        provider.start()

        url = consumer.get_service_url(ServiceRegistry())
        assert url == consumer.get_service_url() == app.url
        assert consumer.call_service(url).status_code == 200
        assert consumer.start().text == "GET /"
        assert consumer.get_service_url("s15") == app.url

    with ServiceConsumer(registry) as unbound, pytest.raises(Invalid, match="No service name"):
        unbound.get_service_url()


class ClosingApp:
    """An HTTP service that closes each connection when its second request arrives."""

    def __init__(self) -> None:
        self.completed: list[str] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._respond, args=(connection,), daemon=True).start()

    def _respond(self, connection: socket.socket) -> None:
        with connection:
            request = connection.recv(65536)
            if request:
                self.completed.append(request.split(b" ", 1)[0].decode())
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                connection.recv(65536)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


def test_closed_keep_alive_connection_causes_no_error_or_repeat(
    registry: ServiceRegistry,
) -> None:
    app = ClosingApp()
    calls = ["GET", "GET", "POST", "POST", "GET", "DELETE", "PUT", "GET"]
    with ServiceProvider("s16", app.url, registry), ServiceConsumer("s16", registry) as consumer:
        for method in calls:
            assert consumer.call_service(consumer.get_service_url(), method).text == "ok"
    app.close()

    assert app.completed == calls
