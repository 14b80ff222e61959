"""Lanes with the hooks of real servers, on a secured node. tests/interop/lanes runs a chain."""

import re
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from websockets.sync.client import connect

import waypost
from tests.support.lanes import Staging, staging_registry
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S, poll_until

COMMANDS = {
    "uvicorn": "-m uvicorn lane_servers:app --port {port}",
    "gunicorn": "-m gunicorn lane_servers:app --bind 127.0.0.1:{port} --preload -k gthread",
    "uwsgi": "{bin}/uwsgi --module lane_servers:app --http-socket 127.0.0.1:{port} --master "
    "--die-on-term",
    **dict.fromkeys(("aiohttp", "sanic", "grpc", "grpc aio"), "lane_servers.py"),
}
MARKS = ("a", "", "b", "", "")


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Staging]:
    with staging_registry(tmp_path_factory.mktemp("staging")) as staging:
        yield staging


def start(staging: Staging, server: str, port: int, token: str, **variables: str) -> Process:
    command = COMMANDS[server].format(port=port, bin=Path(sys.executable).parent).split()
    env = staging.env(token) | {"SERVER": server, "PORT": str(port)} | variables
    return Process([sys.executable, *command], env=env, cwd=Path(__file__).parent, own_group=True)


def ports_of(registry: waypost.BlockingRegistry, name: str) -> list[int]:
    return [each.port for each in registry.resolve(name).instances]


def open_client(server: str, port: int, stack: ExitStack) -> Callable[[str], str]:
    """Return a function that sends a request with a mark, always on the same connection."""

    def headers(lane: str) -> dict[str, str]:
        return {"baggage": f"user=7,waypost-lane={lane}"} if lane else {}

    if server.startswith("grpc"):
        channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}"))
        stream: Any = channel.unary_stream("/t.T/Stream")
        return lambda lane: b"".join(stream(b"", TIMEOUT_S, [*headers(lane).items()])).decode()
    client = stack.enter_context(httpx.Client(timeout=TIMEOUT_S))
    closing = {"connection": "close"} if server == "uwsgi" else {}  # uWSGI closes it anyway.
    url = f"http://127.0.0.1:{port}/"
    return lambda lane: client.post(url, headers=headers(lane) | closing).text


@pytest.mark.parametrize("server", COMMANDS)
def test_hook_registers_in_its_lane_and_marks_each_request(server: str, staging: Staging) -> None:
    shared, private = free_port(), free_port()
    with ExitStack() as stack:
        registry = stack.enter_context(waypost.connect(staging.token("staging"), cache_dir=None))
        ordinary = stack.enter_context(start(staging, server, shared, "staging"))
        laptop = stack.enter_context(start(staging, server, private, "ann", WAYPOST_LANE="fix-42"))
        ordinary.expect(lambda: shared in ports_of(registry, "orders"), "it is registered")
        laptop.expect(lambda: private in ports_of(registry, "orders~fix-42"), "it is registered")
        assert private not in ports_of(registry, "orders")

        send = open_client(server, shared, stack)
        assert [send(lane) for lane in MARKS] == [f"{lane},{lane}" for lane in MARKS]
        assert open_client(server, private, stack)("") == "fix-42,fix-42"
        if server in ("uvicorn", "gunicorn", "uwsgi"):
            url = f"http://127.0.0.1:{shared}/cleaned-up"
            poll_until(lambda: sorted(httpx.get(url).json()) == sorted(MARKS), "all are cleaned up")
        if not server.startswith("grpc"):  # The address may have belonged to an ordinary instance.
            target = {"waypost-service": f"staging/orders@127.0.0.1:{private}"}
            assert httpx.post(f"http://127.0.0.1:{private}/", headers=target).status_code == 421
        if server == "uvicorn":
            check_pipelining_and_websocket(shared)


def check_pipelining_and_websocket(port: int) -> None:
    """Uvicorn 0.58 may start a pipelined request in the context of the previous one."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        head = b"POST / HTTP/1.1\r\nhost: orders\r\n%s\r\n\r\n"
        connection.sendall(head % b"baggage: waypost-lane=zz" + head % b"connection: close")
        responses = connection.makefile("rb").read()
    assert [each.count(b"zz") for each in re.split(rb"HTTP/1.1 200", responses)] == [0, 2, 0]
    mark = {"baggage": "waypost-lane=a"}
    with connect(f"ws://127.0.0.1:{port}/", additional_headers=mark, proxy=None) as websocket:
        assert websocket.recv(TIMEOUT_S) == "a"


def test_refused_hook_logs_an_error_and_is_not_ready(staging: Staging) -> None:
    port = free_port()
    variables = {"WAYPOST_LANE": "fix-42", "WAYPOST_NAMESPACE": "production"}
    variables["WAYPOST_READY_PORT"] = str(port)
    with start(staging, "aiohttp", free_port(), "admin", **variables) as server:
        server.wait_for_stderr("could not be registered. The service 'production/orders' does not")
        url = f"http://127.0.0.1:{port}/"
        assert httpx.get(url).status_code == 503
        with waypost.connect(staging.token("admin"), cache_dir=None) as registry:
            assert not ports_of(registry, "production/orders")


def test_register_command_passes_the_lane_to_its_program(staging: Staging) -> None:
    port = free_port()
    program = (
        "sh",
        "-c",
        f"echo $WAYPOST_LANE; exec {sys.executable} -m http.server -b 127.0.0.1 {port}",
    )
    arguments = "run", "ratings", "--port", str(port), "--lane", "pr-7"
    with staging.cli.start(
        *arguments, "--", *program, server=staging.token("ann"), own_group=True
    ) as command:
        assert command.read_line() == "pr-7"
        command.wait_for_stderr("Waypost registered staging/ratings~pr-7/")
