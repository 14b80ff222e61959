"""The hooks find the address of their own application among the sockets of a process."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from wsgiref.simple_server import make_server

import httpx
import pytest
from aiohttp import test_utils, web
from starlette.applications import Starlette

import waypost
from waypost._client import consumer_name, own_host
from waypost.integrations._inbound import first_request
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredWsgi
from waypost.integrations._inbound.own_address import (
    PROBE_HEADER,
    PROBE_PATH,
    AddressSearch,
    Listening,
)


@pytest.fixture(autouse=True)
def hooks_end_with_the_test(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(consumer_name, "served", [])
    yield
    first_request.note_call()


def not_found(_: Any, start_response: Any) -> list[bytes]:
    start_response("404 Not Found", [])
    return []


@contextmanager
def wsgi_server(*services: str) -> Iterator[int]:
    app: Any = not_found
    for service in services:
        app = MeasuredWsgi(app, service, LoadMeter())
    with make_server("127.0.0.1", 0, app) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def port_of(service: str) -> int:
    search = AddressSearch(None, service)
    while (found := search()) is None:
        pass
    return found.port


def test_each_application_of_a_process_is_found_at_its_own_port() -> None:
    with wsgi_server("orders", "shop") as orders, wsgi_server("账单") as billing:
        assert [*map(port_of, ["orders", "shop", "账单"])] == [orders, orders, billing]


def test_plaintext_server_of_another_application_gets_no_tls_handshake(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with wsgi_server():
        assert AddressSearch(None, "orders")() is None

    assert "code 400" not in capsys.readouterr().err


@pytest.mark.parametrize("service", ["orders", "shop", "billing"])
async def test_async_hooks_respond_only_to_probes_for_their_services(service: str) -> None:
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


@pytest.mark.parametrize(("is_dual", "expected"), [(False, "::1"), (True, "127.0.0.1")])
def test_server_without_ipv4_is_registered_at_an_ipv6_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_dual: bool, expected: str
) -> None:
    (addresses := tmp_path / "if_inet6").write_text(f"{1:032x} 01 80 00 80 eth0\n")
    monkeypatch.setattr(own_host, "_IPV6_ADDRESSES", addresses)
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="")
    )

    with socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=is_dual) as server:
        assert own_host.default_host(connection, server.getsockname()[1]) == expected
