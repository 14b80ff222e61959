"""The commands name a failing route, and ``--access-log`` shows each call."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S, poll_until

APP = """
def app(environ, start):
    start("503 Busy" if environ["PATH_INFO"].endswith("/pay") else "200 OK", [])
    return [b""]
"""
CALLER = """
import logging, os, urllib.request
logging.basicConfig(level=logging.INFO)
urllib.request.urlopen("http://shop.waypost/by-name?token=secret").read()
urllib.request.urlopen(os.environ["URL"] + "/proxied%20path?token=secret").read()
"""


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory, server: str) -> Iterator[int]:
    """Run the service "shop", whose paths that end in /pay fail."""
    folder, port = tmp_path_factory.mktemp("shop"), free_port()
    (folder / "shop.py").write_text(APP)
    program = sys.executable, "-m", "waitress", f"--listen=127.0.0.1:{port}", "shop:app"
    options = "--id", "shop-1", "--version", "2", "--", *program
    env = {"PYTHONPATH": str(folder)}
    with Cli(folder).start("run", "shop", *options, server=server, env=env) as process:
        process.wait_for_stderr("registered")
        yield port


def test_server_hook_reports_the_failing_route(cli: Cli, server: str, port: int) -> None:
    for number in range(20):
        path = f"/orders/{number}/{'pay' if number < 3 else 'show'}?token=secret"
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path)
            connection.getresponse().read()

    def shown() -> list[dict[str, Any]]:
        return cli.run("status", server=server).json["routes"]

    # The failures may arrive in two reports.
    poll_until(lambda: sum(each["failures"] for each in shown()) == 3)
    routes = shown()
    assert [(each["route"], each["instances"]) for each in routes] == [
        ("GET /orders/*/pay", ["shop-1"])
    ]
    assert json.loads(cli.run("describe", "shop", server=server).out)["routes"] == routes


@pytest.mark.usefixtures("port")
@pytest.mark.parametrize("options", [[], ["--access-log"], ["--access-log", "--json"]], ids=str)
def test_option_logs_proxied_calls_and_calls_by_name(
    cli: Cli, server: str, options: list[str]
) -> None:
    arguments = "run", *options, "--upstream", "URL", "--", sys.executable, "-c", CALLER
    with cli.start(*arguments, server=server, env={"URL": "http://shop.waypost"}) as process:
        result = process.wait()

    lines = sorted(each for each in result.err.splitlines() if "shop-1" in each)
    paths = ["/by-name", "/proxied%20path"] if options else []
    assert (result.code, len(lines)) == (0, len(paths)), result
    for line, path in zip(lines, paths, strict=True):
        if "--json" in options:
            call = json.loads(line)
            assert (call["service"], call["path"], call["status"]) == ("shop", path, "200")
            assert call["attempts"] == [{"instance": "shop-1", "version": "2", "outcome": "200"}]
        else:
            form = rf"20\S+Z shop GET {path} 200 [\d.]+ms attempts=shop-1@2:200"
            assert re.fullmatch(form, line)


@pytest.mark.parametrize(
    "program",
    [
        "call(); logging.config.dictConfig({'version': 1}); call()",
        "[multiprocessing.get_context('fork').Process(target=call).start() for _ in 'ab']",
        "import gevent.monkey; gevent.monkey.patch_all(ssl=False); call(); call()",
    ],
    ids=["dictConfig", "multiprocessing", "gevent"],
)
def test_program_loses_no_line(cli: Cli, port: int, program: str) -> None:
    prelude = "import logging.config, multiprocessing, urllib.request\n"
    prelude += "call = lambda: urllib.request.urlopen('http://shop.waypost/').read()\n"
    arguments = "run", "--access-log", "--", sys.executable, "-c", prelude + program
    with cli.start(*arguments, server=f"static:shop=127.0.0.1:{port}") as process:
        result = process.wait()
    assert (result.code, result.err.count("shop GET / 200")) == (0, 2), result


def test_response_of_the_proxy_is_logged_with_its_status_and_reason(cli: Cli) -> None:
    port = free_port()
    static = f"static:shop=127.0.0.1:{free_port()}"
    with cli.start("proxy", "--access-log", f"shop:{port}", server=static) as process:
        process.wait_for_event("listening")
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/pay")
            status = connection.getresponse().status
        process.wait_for_stderr("error=connect")

    assert f"shop POST /pay {status} " in process.err


def test_tcp_connection_is_logged_when_it_ends(cli: Cli) -> None:
    port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as sink:
        static = f"static:sink=127.0.0.1:{sink.getsockname()[1]}"
        with cli.start("proxy", "--access-log", f"tcp://sink:{port}", server=static) as process:
            process.wait_for_event("listening")
            with socket.create_connection(("127.0.0.1", port)), sink.accept()[0]:
                time.sleep(0.3)
            process.wait_for_stderr("sink TCP - OK")
    assert float(re.search(r"OK ([\d.]+)ms", process.err)[1]) > 200


@pytest.mark.parametrize("returns", [True, False])
def test_reader_that_stops_delays_no_call_and_no_exit(port: int, returns: bool) -> None:
    local = free_port()
    small_queue = "from waypost._client.calls import access_log; access_log.QUEUED_MAX = 10"
    program = f"{small_queue}; import runpy; runpy.run_module('waypost', run_name='__main__')"
    env = os.environ | {"WAYPOST": f"static:shop=127.0.0.1:{port}", "WAYPOST_ACCESS_LOG": "text"}
    command = sys.executable, "-c", program, "proxy", f"shop:{local}"
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=env, stdout=pipe, stderr=pipe) as process:
        try:
            process.stdout.readline()
            caller = HTTPConnection("127.0.0.1", local, timeout=TIMEOUT_S)
            for number in range(
                300
            ):  # The lines exceed the pipe, and the last call logs a warning.
                host = "example.org" if number == 299 else "localhost"
                caller.request("GET", "/" + "a" * 400, headers={"Host": host})
                caller.getresponse().read()
            caller.close()
            assert not returns or any(b"dropped" in line for line in process.stderr)
            process.terminate()
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()
