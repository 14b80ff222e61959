"""Tests for how ``waypost register -- CMD`` finds the requests in flight and waits for them."""

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.ports import free_ports
from tests.system.cli.programs import Running, World, eventually
from waypost._cli.register.connections import Connection, count_busy
from waypost._cli.register.load import open_requests

PROGRAM = """
import os, pathlib, sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(pathlib.Path(sys.argv[2], "metrics").read_bytes())

    def do_POST(self):
        self.wfile.write(self.rfile.readline())

    def log_message(self, *_):
        pass

pathlib.Path(sys.argv[2], "pid").write_text(str(os.getpid()))
ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
"""A server that dies on SIGTERM. It responds to a POST once it has received a line of the body."""


class Wrapped(NamedTuple):
    wrapper: Running
    port: int

    def begin_request(self) -> socket.socket:
        client = socket.create_connection(("127.0.0.1", self.port))
        client.sendall(b"POST / HTTP/1.0\r\n\r\n")
        return client


def set_metrics(folder: Path, status: int, running: int = 0) -> None:
    (folder / "new").write_text(f"HTTP/1.0 {status} X\r\n\r\nvllm:num_requests_running {running}\n")
    (folder / "new").replace(folder / "metrics")


@contextmanager
def wrapped(world: World, server: str, folder: Path, *options: str) -> Iterator[Wrapped]:
    (port,) = free_ports(1)
    arguments = ("register", "slow", "--host", "127.0.0.1", "--port", str(port), "--linger", "0")
    command = (sys.executable, "-c", PROGRAM, str(port), str(folder))
    with world.running(
        *arguments, "--drain", "100s", *options, "--", *command, server=server
    ) as wrapper:
        yield Wrapped(wrapper, port)


@pytest.mark.parametrize("options", [(), ("--load-from", "/")], ids=["no metrics", "bad metrics"])
def test_shutdown_waits_for_a_request(
    world: World, server: str, tmp_path: Path, options: tuple[str, ...]
) -> None:
    set_metrics(tmp_path, 500)
    with wrapped(world, server, tmp_path, *options) as program:
        program.wrapper.wait_for_error("Registered")
        with program.begin_request() as client:
            program.wrapper.send(signal.SIGTERM)
            program.wrapper.wait_for_error("active connection")
            client.sendall(b"done\n")
            assert client.recv(100) == b"done\n"
        assert "may be cut" not in program.wrapper.finish().err


def test_metrics_delay_registration_and_shutdown(world: World, server: str, tmp_path: Path) -> None:
    set_metrics(tmp_path, 503)
    with wrapped(world, server, tmp_path, "--load-from", "/") as program:
        program.wrapper.wait_for_error("once it has loaded its model")
        set_metrics(tmp_path, 200, running=2)
        program.wrapper.wait_for_error("Registered")
        program.wrapper.send(signal.SIGTERM)
        program.wrapper.wait_for_error("2 requests in flight")
        set_metrics(tmp_path, 500)
        program.wrapper.wait_for_error("an unknown number of requests")
        set_metrics(tmp_path, 200)
        assert "may be cut" not in program.wrapper.finish().err


def test_deadline_ends_the_wait_with_a_warning(world: World, server: str, tmp_path: Path) -> None:
    with wrapped(world, server, tmp_path, "--drain", "100ms") as program:
        program.wrapper.wait_for_error("Registered")
        with program.begin_request():
            assert "responses may be cut" in program.wrapper.stop().err


@pytest.mark.parametrize("target", ["wrapper", "program"])
def test_second_signal_ends_the_wait(
    world: World, server: str, tmp_path: Path, target: str
) -> None:
    with wrapped(world, server, tmp_path) as program:
        program.wrapper.wait_for_error("Registered")
        pids = {"wrapper": program.wrapper.process.pid, "program": (tmp_path / "pid").read_text()}
        with program.begin_request():
            program.wrapper.send(signal.SIGTERM)
            program.wrapper.wait_for_error("Waiting up to")
            os.kill(int(str(pids[target])), signal.SIGTERM)
            result = program.wrapper.finish()
    assert "may be cut" not in result.err
    assert ("KillMode=mixed" in result.err) == (target == "program")


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_connection_is_busy_from_request_to_response(host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((host, 0), family=family))
        port = listener.getsockname()[1]
        client = stack.enter_context(socket.create_connection((host, port)))
        eventually(lambda: count_busy(host, port, 0) == 1)  # It is not accepted yet.
        accepted = stack.enter_context(listener.accept()[0])
        assert count_busy(host, port, 0) == 0

        client.sendall(b"request")
        accepted.recv(100)
        assert count_busy(host, port, 0) == 1
        accepted.sendall(b"response")
        client.recv(100)
        eventually(lambda: count_busy(host, port, 0) == 0)
        assert count_busy(host, port, 1000) == 1  # The response may only be pausing.

        client.sendall(b"request")
        accepted.recv(100)
        eventually(lambda: count_busy(host, port, 0) == 1)


def test_connections_of_another_address_are_ignored() -> None:
    with socket.create_server(("127.0.0.2", 0)) as other:
        port = other.getsockname()[1]
        with (
            socket.create_server(("127.0.0.3", port)),
            socket.create_connection(("127.0.0.2", port)),
        ):
            eventually(lambda: count_busy("127.0.0.2", port, 0) == 1)
            assert count_busy("127.0.0.3", port, 0) == 0


def test_request_in_the_same_clock_tick_as_the_previous_response_is_busy() -> None:
    tied = Connection(
        "", False, 0, 9000, 9000, 9000, 3, data_segments_received=2, data_segments_sent=1
    )

    assert tied.is_busy(4)
    assert tied._replace(segments_sent=1, data_segments_sent=0).is_busy(4)
    assert not tied._replace(segments_sent=2).is_busy(4)
    assert not tied._replace(acknowledged_ms=8960).is_busy(4)


def test_running_and_queued_requests_are_added_up() -> None:
    lines = [
        "# TYPE vllm:num_requests_waiting gauge",
        'vllm:num_requests_waiting{engine="0",model_name="a b"} 3.0',
        'vllm:num_requests_waiting{engine="1",model_name="a b"} 4.0',
        'vllm:num_requests_waiting_by_reason{reason="capacity"} 7.0',
        "sglang:num_queue_reqs 1",
        "llamacpp:requests_processing 2",
        "llamacpp:requests_deferred 10",
    ]

    assert open_requests("\n".join(lines)) == 20
    assert open_requests("up 1") is None
