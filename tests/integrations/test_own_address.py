"""The hooks find the address of their own application among the sockets of a process."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from wsgiref.simple_server import make_server

import httpx
import pytest
from aiohttp import test_utils, web
from starlette.applications import Starlette

import waypost
from waypost._client import consumer_name
from waypost.integrations._inbound import first_request
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredWsgi
from waypost.integrations._inbound.own_address import PROBE_HEADER, PROBE_PATH, AddressSearch


@pytest.fixture(autouse=True)
def hooks_end_with_the_test(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(consumer_name, "served", [])
    yield
    first_request.note_call()


def not_found(_: Any, start_response: Any) -> list[bytes]:
    start_response("404 Not Found", [])
    return []


@contextmanager
def wsgi_server(*services: str, host: str = "127.0.0.1") -> Iterator[int]:
    app: Any = not_found
    for service in services:
        app = MeasuredWsgi(app, service, LoadMeter())
    with make_server(host, 0, app) as server:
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
    with wsgi_server("orders", "shop") as orders, wsgi_server("billing") as billing:
        assert [*map(port_of, ["orders", "shop", "billing"])] == [orders, orders, billing]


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
