"""The hooks find the address of their own application among the sockets of a process."""

import re
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from wsgiref.simple_server import make_server

import grpc
import httpx
import pytest
from aiohttp import test_utils, web
from starlette.applications import Starlette

import waypost
from tests.support.ports import free_port
from tests.support.waiting import poll_until
from waypost._client import own_host
from waypost._protocol.readiness import PROBE_PATH
from waypost.integrations._inbound import first_request, measured_apps, own_address, own_sockets
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredWsgi
from waypost.integrations._inbound.own_address import (
    PROBE_HEADER,
    AddressSearch,
    Listening,
    why_unverified,
)


@pytest.fixture(autouse=True)
def reset_hooks() -> Iterator[None]:
    yield
    for service in ("orders", "shop"):
        first_request.note_call(service)


def not_found(_: Any, start_response: Any) -> list[bytes]:
    start_response("404 Not Found", [])
    return []


@contextmanager
def wsgi_server(*services: str, app: Any = not_found) -> Iterator[int]:
    for service in services:
        app = MeasuredWsgi(app, service, LoadMeter())
    with make_server("127.0.0.1", 0, app) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def run_search(search: AddressSearch) -> Listening:
    """Repeat the search until it returns an address instead of a reason for the delay."""
    return poll_until(lambda: isinstance(found := search(), Listening) and found, "a port is found")


def port_of(service: str) -> int:
    return run_search(AddressSearch(None, service)).port


def test_each_application_is_found_at_its_own_port() -> None:
    with wsgi_server("orders", "shop") as orders, wsgi_server("账单") as billing:
        assert [*map(port_of, ["orders", "shop", "账单"])] == [orders, orders, billing]


def test_foreign_plaintext_server_gets_no_tls_handshake(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with wsgi_server():
        assert "does not respond" in str(AddressSearch(None, "orders")())

    assert "code 400" not in capsys.readouterr().err


@pytest.mark.parametrize("service", ["orders", "shop", "billing"])
async def test_async_hooks_respond_only_to_their_own_probes(service: str) -> None:
    asgi, aiohttp = Starlette(), web.Application()
    for name in ("orders", "shop"):
        waypost.asgi.registered(asgi, name)
        waypost.aiohttp.registered(aiohttp, name)

    async with (
        httpx.AsyncClient(transport=httpx.ASGITransport(asgi), base_url="http://test") as first,
        test_utils.TestClient(test_utils.TestServer(aiohttp)) as second,
    ):
        for client in (first, second):
            response = await client.get(PROBE_PATH, headers={PROBE_HEADER: service})
            assert (PROBE_HEADER in response.headers) == (service != "billing")


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "localhost"])
def test_loopback_socket_is_private(host: str) -> None:
    assert Listening(host, 80).is_private
    assert not Listening("", 80).is_private
    assert not Listening("192.168.0.1", 80).is_private


@pytest.mark.parametrize("has_global", [True, False])
@pytest.mark.parametrize(("is_dual", "expected"), [(False, "::1"), (True, "127.0.0.1")])
def test_ipv6_only_server_registers_ipv6_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_dual: bool, expected: str, has_global: bool
) -> None:
    (addresses := tmp_path / "if_inet6").write_text(f"{1:032x} 01 80 00 80 eth0\n" * has_global)
    monkeypatch.setattr(own_host, "_IPV6_ADDRESSES", addresses)
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="")
    )

    with socket.create_server(
        ("::", free_port()), family=socket.AF_INET6, dualstack_ipv6=is_dual
    ) as server:
        assert own_host.default_host(connection, server.getsockname()[1]) == expected


def test_ipv6_only_server_without_ipv6_address_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(own_host, "_global_ipv6_addresses", list)
    connection: Any = SimpleNamespace(
        local_host="127.0.0.2", welcome=SimpleNamespace(public_host="")
    )

    with socket.create_server(("::", free_port()), family=socket.AF_INET6) as server:
        own_host.default_host(connection, server.getsockname()[1])

    assert "accepts only IPv6" in caplog.text


@pytest.fixture
def without_own_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the servers of the test appear to belong to another process."""
    monkeypatch.setattr(own_address, "own_addresses", set)
    monkeypatch.setattr(own_address, "_UNCONFIRMED_S", -1)


@pytest.mark.usefixtures("without_own_sockets")
@pytest.mark.parametrize("evidence", ["imported", "loaded", "started"])
@pytest.mark.parametrize("arrives_here", [True, False])
def test_proxy_port_is_used_only_if_probe_reaches_process(
    monkeypatch: pytest.MonkeyPatch, evidence: Any, arrives_here: bool
) -> None:
    monkeypatch.setattr(own_address, "_probed", set[str]())
    if not arrives_here:
        monkeypatch.setattr(measured_apps, "is_probe_for", lambda *_: True)
    with wsgi_server("orders") as port:
        found = AddressSearch(port, "orders", None, evidence)()

    assert (found == Listening("", port, is_own=False)) == arrives_here
    assert (found == "") == (evidence == "imported" and not arrives_here)


@pytest.mark.usefixtures("without_own_sockets")
@pytest.mark.parametrize("evidence", ["imported", "loaded", "started"])
def test_only_a_started_server_uses_a_port_that_hides_the_hook(evidence: Any) -> None:
    with wsgi_server() as port:
        found = AddressSearch(port, "orders", None, evidence)()

    assert isinstance(found, Listening) == (evidence == "started")


def test_script_probes_the_port_of_another_process_once(
    without_own_sockets: None, capsys: pytest.CaptureFixture[str]
) -> None:
    with wsgi_server() as port:
        search = AddressSearch(port, "orders")
        assert [search(), search()] == ["", ""]

    assert capsys.readouterr().err.count(PROBE_PATH) == 1


def test_failure_to_list_the_sockets_is_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_sockets, "_IS_WINDOWS", True)
    monkeypatch.setitem(sys.modules, "psutil", None)

    assert "psutil cannot be imported" in str(AddressSearch(None, "orders")())


def test_script_with_a_grpc_server_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    address = "127.0.0.1", server.add_insecure_port("127.0.0.1:0")
    monkeypatch.setattr(own_address, "own_addresses", lambda: {address})
    server.start()
    try:
        assert AddressSearch(None, "orders")() == ""
        assert "port=" in str(AddressSearch(None, "orders", None, "started")())
    finally:
        server.stop(0).wait()


@pytest.mark.usefixtures("without_own_sockets")
@pytest.mark.parametrize(
    ("services", "reason"),
    [(["orders"], "^$"), (["billing"], "another service"), ([], "does not respond")],
)
def test_registered_address_must_lead_to_the_service(services: list[str], reason: str) -> None:
    with wsgi_server(*services) as port:
        assert re.search(reason, why_unverified(("127.0.0.1", port), "orders", is_http=True))

    assert "cannot connect" in why_unverified(("127.0.0.1", port), "orders", is_http=False)


@pytest.mark.usefixtures("without_own_sockets")
def test_proxy_receives_the_host_header_of_consumers() -> None:
    hooked = MeasuredWsgi(not_found, "team-a/orders", LoadMeter())

    def proxy(environ: Any, start_response: Any) -> Any:
        app = hooked if environ["HTTP_HOST"] == "orders.service.team-a.ns" else not_found
        return app(environ, start_response)

    with wsgi_server(app=proxy) as port:
        assert isinstance(AddressSearch(port, "team-a/orders")(), Listening)
        assert not why_unverified(("127.0.0.1", port), "team-a/orders", is_http=True)


def responding(status: str, *headers: tuple[str, str]) -> Any:
    return lambda _, start_response: start_response(status, list(headers)) and []


@pytest.mark.usefixtures("without_own_sockets")
@pytest.mark.parametrize("status", ["401 Unauthorized", "502 Bad Gateway"])
def test_hidden_hook_accepts_proxy_unless_bad_gateway(
    monkeypatch: pytest.MonkeyPatch, status: str
) -> None:
    with (
        wsgi_server(app=responding("401 Unauthorized")) as own,
        wsgi_server(app=responding(status)) as proxy,
    ):
        monkeypatch.setattr(own_address, "own_addresses", lambda: {("127.0.0.1", own)})
        found = AddressSearch(proxy, "orders", None, "loaded")()

    assert isinstance(found, Listening) == status.startswith("401")
    assert (f"check that port {proxy} forwards" in str(found)) == status.startswith("502")


def test_script_with_a_metrics_server_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics = responding("200 OK", ("Content-Type", "text/plain; version=0.0.4; charset=utf-8"))
    with wsgi_server(app=metrics) as port:
        monkeypatch.setattr(own_address, "own_addresses", lambda: {("127.0.0.1", port)})

        assert AddressSearch(None, "orders")() == ""


def test_public_host_name_works_with_one_loopback_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # macOS assigns only 127.0.0.1 to its loopback interface.
    monkeypatch.setattr(own_host, "may_be_local", lambda host: host != "127.0.0.2")
    monkeypatch.setattr(own_host, "routed_address", lambda _: "127.0.0.3")
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="node.invalid")
    )

    with socket.create_server(("127.0.0.1", free_port())) as local:
        port = local.getsockname()[1]
        assert own_host.default_host(connection, port) == "127.0.0.1"
        with socket.create_server(("127.0.0.3", port)):
            assert own_host.default_host(connection, port) == "node.invalid"


def test_proxy_is_probed_again_after_a_bad_gateway(monkeypatch: pytest.MonkeyPatch) -> None:
    hooked, probes = MeasuredWsgi(not_found, "shop", LoadMeter()), list[None]()

    def proxy(environ: Any, start_response: Any) -> Any:
        probes.append(None)
        return (hooked if len(probes) > 1 else not_found)(environ, start_response)

    monkeypatch.setattr(own_address, "own_addresses", set)  # Another process owns the port.
    with make_server("127.0.0.1", 0, proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        found = run_search(AddressSearch(server.server_port, "shop"))
        server.shutdown()

    assert found == Listening("", server.server_port, is_own=False)
