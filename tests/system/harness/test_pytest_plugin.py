"""The pytest plugin provides its fixtures on request, and has no effect otherwise."""

import os
import sys
from pathlib import Path

import waypost.testing
from tests.support.processes import run_process


def run_pytest(directory: Path, test: str, *arguments: str, code: int = 0, **env: str) -> str:
    (directory / "test_it.py").write_text(test)
    result = run_process(
        [
            *(sys.executable, "-W", "error", "-m", "pytest", "-q", "-p", "no:cacheprovider"),
            *("-p", "no:schemathesis", *arguments),
        ],
        cwd=directory,
        env={**os.environ, "PYTEST_ADDOPTS": "", **env},
    )
    assert result.code == code, result
    return result.out


def test_unused_plugin_imports_no_registry_code(tmp_path: Path) -> None:
    output = run_pytest(
        tmp_path,
        """
import sys

def test_it():
    loaded = {name for name in sys.modules if name.split(".")[0] == "waypost"}
    loaded -= {"waypost", "waypost._base", "waypost._base.installation"}
    assert loaded == {"waypost.testing", "waypost.testing.plugin"}
    assert not {"uvloop", "msgspec", "httptools"} & set(sys.modules)
""",
    )

    assert "1 passed" in output
    assert "warning" not in output


def test_each_test_gets_a_new_registry_in_its_environment(tmp_path: Path) -> None:
    output = run_pytest(
        tmp_path,
        """
import os
import waypost

seen = set()

def check(registry):
    assert os.environ["WAYPOST"] == registry.address
    with waypost.connect() as client:
        assert client.services().services == ()
        client.register("orders", port=80, ttl=0)
        seen.add(client.status().cluster)

def test_one(waypost_registry):
    check(waypost_registry)

def test_another(waypost_registry):
    check(waypost_registry)
    assert len(seen) == 2

def test_afterwards():
    assert "WAYPOST" not in os.environ
""",
        "-W",
        "error",
    )

    assert "3 passed" in output


def test_async_fixture_controls_the_same_registry(tmp_path: Path) -> None:
    output = run_pytest(
        tmp_path,
        """
import pytest
import waypost

@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_it(anyio_backend, waypost_async_registry, waypost_registry):
    assert waypost_async_registry.address == waypost_registry.address
    async with waypost.connect() as provider:
        registration = await provider.register("orders", port=80)
        await waypost_async_registry.wait_for("orders", 1)
        await waypost_async_registry.silence(registration)
        await waypost_async_registry.clock.advance(10)
        assert await waypost_async_registry.instances("orders") == []
""",
    )

    assert "1 passed" in output


def test_fixture_listing_has_a_description(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "def test_it(): pass", "--fixtures")

    assert "waypost_registry" in output
    assert "Run an in-memory registry with a manual clock" in output


def run_beside_real_registry(directory: Path, test: str, code: int = 0) -> str:
    """Run tests with $WAYPOST set to a registry whose ``orders`` has port 1, and must keep that."""
    with waypost.testing.registry() as real, waypost.connect(real.address) as client:
        client.register("orders", host="127.0.0.1", port=1)
        root = str(Path(__file__).parents[3])
        output = run_pytest(directory, test, code=code, WAYPOST=real.address, PYTHONPATH=root)

        assert [summary.service for summary in client.services().services] == ["orders"]
        assert [instance.port for instance in real.instances("orders")] == [1]
    return output


def test_calls_by_name_reach_only_the_registry_of_their_test(tmp_path: Path) -> None:
    output = run_beside_real_registry(
        tmp_path,
        """
import threading
from concurrent.futures import ThreadPoolExecutor
from wsgiref.simple_server import make_server

import grpc, httpx, pytest, requests, responses, respx
import waypost
from tests.support.unmodified_clients import call_async, call_blocking, call_grpc

URL = "http://orders.waypost/"
plain = httpx.Client()
adapted = httpx.Client(transport=waypost.httpx.Transport(waypost.Balancer()))
consumer = waypost.ServiceConsumer("orders")
get_echo = waypost.grpc.channel("echo").unary_unary("/t.T/Get")

def test_first_mock_does_not_take_the_patches_away(mocked_send, waypost_registry):
    pass

@pytest.fixture
def mocked_send(monkeypatch):
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", None)

@pytest.mark.parametrize("body", [b"first", b"second"])
def test_calls(waypost_registry, body):
    def app(_, respond):
        respond("200 OK", [])
        return [body]

    echo = grpc.server(ThreadPoolExecutor(1))
    methods = {"Get": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
    echo.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t.T", methods)])
    echo_port = echo.add_insecure_port("127.0.0.1:0")
    echo.start()
    with make_server("127.0.0.1", 0, app) as server, waypost.connect() as client:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            client.register("orders", host="127.0.0.1", port=server.server_port)
            client.register("echo", host="127.0.0.1", port=echo_port)

            assert set((call_blocking() | call_async()).values()) == {body}
            assert plain.get(URL).content == adapted.get(URL).content == body
            assert consumer.start().content == body
            call_grpc()
            assert get_echo(body, timeout=10) == body
        finally:
            server.shutdown()
            echo.stop(0).wait()

def test_mocks_afterwards():
    with waypost.explain() as reports, respx.mock, responses.RequestsMock() as mock:
        respx.get(URL).respond(201)
        mock.get(URL, status=202)
        assert httpx.get(URL).status_code == plain.get(URL).status_code == 201
        assert requests.get(URL).status_code == 202
    assert not reports

def test_program_can_still_ask_for_the_patches():
    waypost.instrument(registry="static:orders=127.0.0.1:2")
    with respx.mock:
        respx.get().respond(201)
        with waypost.explain() as reports:
            httpx.get(URL)
    assert "127.0.0.1:2" in str(reports[0])
""",
    )

    assert "5 passed" in output


def test_clients_from_import_time_follow_each_test_and_return(tmp_path: Path) -> None:
    output = run_beside_real_registry(
        tmp_path,
        """
import asyncio, os, threading
import pytest, uvicorn
import waypost

async def application(scope, receive, send): ...

connector = waypost.connect()
client = waypost.connect().blocking()
explicit = waypost.connect(os.environ["WAYPOST"]).blocking()
orders = client.service("orders")
assert orders.pick().port == 1
watch = client.watch("orders")
registry = waypost.ServiceRegistry()
provider = waypost.ServiceProvider("provided", "http://127.0.0.1:2")
app = waypost.asgi.registered(application, "hooked", linger=0)

@pytest.mark.parametrize("port", [2, 3])
def test_follows(waypost_registry, port):
    async def register():
        async with connector as opened:
            await opened.register("permanent", port=port, ttl=0)

    client.register("orders", host="127.0.0.1", port=port)
    registry.register("simple", "http://127.0.0.1:2")
    provider.start()
    asyncio.run(register())
    server = uvicorn.Server(uvicorn.Config(app, port=0, lifespan="off", ws="none"))
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        for name in "orders", "simple", "provided", "permanent", "hooked":
            waypost_registry.wait_for(name, 1)
    finally:
        server.should_exit = True
        thread.join()

    assert [instance.port for instance in orders.instances] == [port]
    assert next(watch).record.instance.port == port
    assert explicit.service("orders").pick().port == 1

def test_afterwards():
    assert orders.pick().port == next(watch).record.instance.port == 1
    assert registry.get_services("orders") == ["http://127.0.0.1:1"]
""",
    )

    assert "3 passed" in output


def test_settings_and_locks_from_import_time_start_empty_in_each_test(tmp_path: Path) -> None:
    output = run_beside_real_registry(
        tmp_path,
        """
import pytest
import waypost

client = waypost.connect().blocking()
settings = client.settings("shop/")
client.put_key("shop/limit", "real")
assert dict(settings) == {"limit": "real"}

@pytest.mark.parametrize("limit", ["1", "2"])
def test_follows(waypost_registry, limit):
    assert dict(settings) == {}
    client.put_key("shop/limit", limit)
    assert dict(settings) == {"limit": limit}

    with pytest.raises(waypost.LockLost), client.lock("shop/report", wait=0):
        waypost_registry.revoke_lock("shop/report")

def test_afterwards():
    assert dict(settings) == {"limit": "real"}
""",
    )

    assert "3 passed" in output


def test_client_that_cannot_follow_fails_the_test(tmp_path: Path) -> None:
    output = run_beside_real_registry(
        tmp_path,
        """
import asyncio
import pytest
import waypost

@pytest.fixture
def provider():
    with waypost.ServiceProvider("early", "http://127.0.0.1:2"):
        yield

@pytest.fixture
def async_client():
    connector = waypost.connect()
    with asyncio.Runner() as runner:
        runner.run(connector.__aenter__())
        yield
        runner.run(connector.__aexit__(None, None, None))

def test_provider(provider, waypost_registry): ...
def test_async_client(async_client, waypost_registry): ...
def test_right_order(waypost_registry, provider, async_client): ...
""",
        code=1,
    )

    assert "An instance of early was registered before this test" in output
    assert "An asyncio client from waypost.connect() was opened before this test" in output
    assert "1 passed, 2 errors" in output
