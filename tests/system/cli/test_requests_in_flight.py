"""Tests for how ``waypost run -- CMD`` finds the requests in flight and waits for them."""

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli, Process
from tests.support.waiting import poll_until
from waypost._apps.run.model_server import open_requests
from waypost._client.lifecycle.connections import Connections, SocketStatistics
from waypost._client.lifecycle.sockets import Listening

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
    wrapper: Process
    port: int

    def begin_request(self) -> socket.socket:
        client = socket.create_connection(("127.0.0.1", self.port))
        client.sendall(b"POST / HTTP/1.0\r\n\r\n")
        return client


def set_metrics(folder: Path, status: int, running: int = 0) -> None:
    (folder / "new").write_text(f"HTTP/1.0 {status} X\r\n\r\nvllm:num_requests_running {running}\n")
    (folder / "new").replace(folder / "metrics")


@contextmanager
def wrapped(cli: Cli, server: str, folder: Path, *options: str) -> Iterator[Wrapped]:
    port = free_port()
    arguments = ("run", "slow", "--host", "127.0.0.1", "--port", str(port), "--linger", "0")
    command = (sys.executable, "-c", PROGRAM, str(port), str(folder))
    with cli.start(
        *arguments, "--drain", "100s", *options, "--", *command, server=server
    ) as wrapper:
        yield Wrapped(wrapper, port)


@pytest.mark.parametrize("options", [(), ("--load-from", "/")], ids=["no metrics", "bad metrics"])
def test_shutdown_waits_for_a_request(
    cli: Cli, server: str, tmp_path: Path, options: tuple[str, ...]
) -> None:
    set_metrics(tmp_path, 500)
    with wrapped(cli, server, tmp_path, *options) as program:
        program.wrapper.wait_for_stderr("Waypost registered")
        with program.begin_request() as client:
            program.wrapper.send_signal(signal.SIGTERM)
            program.wrapper.wait_for_stderr("Waiting up to")
            client.sendall(b"done\n")
            assert client.recv(100) == b"done\n"
        assert "may be cut" not in program.wrapper.wait().err


def test_metrics_delay_registration_and_shutdown(cli: Cli, server: str, tmp_path: Path) -> None:
    set_metrics(tmp_path, 503)
    with wrapped(cli, server, tmp_path, "--load-from", "/") as program:
        program.wrapper.wait_for_stderr("once it has loaded its model")
        set_metrics(tmp_path, 200, running=2)
        program.wrapper.wait_for_stderr("Waypost registered")
        program.wrapper.send_signal(signal.SIGTERM)
        program.wrapper.wait_for_stderr("Waiting up to")
        set_metrics(tmp_path, 500)
        program.wrapper.expect(
            lambda: program.wrapper.err.count("Waiting up to") > 1, "it still waits"
        )
        set_metrics(tmp_path, 200)
        assert "may be cut" not in program.wrapper.wait().err


def test_deadline_ends_the_wait_with_a_warning(cli: Cli, server: str, tmp_path: Path) -> None:
    with wrapped(cli, server, tmp_path, "--drain", "100ms") as program:
        program.wrapper.wait_for_stderr("Waypost registered")
        with program.begin_request():
            assert "responses may be cut" in program.wrapper.stop().err


@pytest.mark.parametrize("target", ["wrapper", "program"])
def test_second_signal_ends_the_wait(cli: Cli, server: str, tmp_path: Path, target: str) -> None:
    with wrapped(cli, server, tmp_path) as program:
        program.wrapper.wait_for_stderr("Waypost registered")
        pids = {"wrapper": program.wrapper.pid, "program": (tmp_path / "pid").read_text()}
        with program.begin_request():
            program.wrapper.send_signal(signal.SIGTERM)
            program.wrapper.wait_for_stderr("Waiting up to")
            os.kill(int(str(pids[target])), signal.SIGTERM)
            result = program.wrapper.wait()
    assert "may be cut" not in result.err
    assert ("KillMode=mixed" in result.err) == (target == "program")


def count_busy(host: str, port: int) -> int:
    return len(Connections().requests(Listening(host, port), pauses=False) or ())


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_connection_is_busy_from_request_to_response(host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((host, free_port()), family=family))
        port = listener.getsockname()[1]
        client = stack.enter_context(socket.create_connection((host, port)))
        poll_until(lambda: count_busy(host, port) == 1, "the unaccepted connection is busy")
        accepted = stack.enter_context(listener.accept()[0])
        assert count_busy(host, port) == 0

        client.sendall(b"request")
        accepted.recv(100)
        assert count_busy(host, port) == 1
        accepted.sendall(b"response")
        client.recv(100)
        poll_until(lambda: count_busy(host, port) == 0, "the connection is idle")

        client.sendall(b"request")
        accepted.recv(100)
        poll_until(lambda: count_busy(host, port) == 1, "the connection is busy again")


def test_connections_of_another_address_are_ignored() -> None:
    with socket.create_server(("127.0.0.2", free_port())) as other:
        port = other.getsockname()[1]
        with (
            socket.create_server(("127.0.0.3", port)),
            socket.create_connection(("127.0.0.2", port)),
        ):
            poll_until(lambda: count_busy("127.0.0.2", port) == 1, "the connection is busy")
            assert count_busy("127.0.0.3", port) == 0


def test_request_in_the_tick_of_the_last_response_is_busy() -> None:
    tied = SocketStatistics(
        "", False, 1, 0, 0, 9000, 9000, 9000, 3, data_segments_received=2, data_segments_sent=1
    )

    assert tied.is_waiting
    assert tied._replace(segments_sent=1, data_segments_sent=0).is_waiting
    assert not tied._replace(segments_sent=2).is_waiting
    assert not tied._replace(since_acknowledged_ms=8960).is_waiting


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


def test_idle_connection_ends_sooner_than_a_pause_of_a_stream() -> None:
    idle = SocketStatistics("", False, 1, 0, 0, 2000, 2010, 2000, 2, 1, 1)

    assert not idle.may_be_streaming
    assert idle._replace(since_sent_ms=1000, since_received_ms=1010).may_be_streaming
    assert idle._replace(since_received_ms=9000).may_be_streaming
