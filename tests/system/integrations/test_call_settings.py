"""``waypost apply`` changes the calls of an unmodified program while it runs."""

import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from wsgiref.simple_server import make_server

import pytest

import waypost
from tests.support.callers import caller
from tests.support.nodes import LocalServer, server_in_thread
from tests.support.processes import Cli
from tests.support.replicas import replicas
from tests.support.routing import declare_calls
from waypost._base.protocol.calls.call_settings import CallSettings

URL = "http://orders.waypost/"
CALLER = f"""
import logging, sys, urllib.request
logging.basicConfig(level=logging.DEBUG)
for count in sys.stdin:
    print(*(urllib.request.urlopen("{URL}").read().decode() for _ in range(int(count))), flush=True)
"""


def test_running_program_follows_each_policy(tmp_path: Path) -> None:
    cli, file = Cli(tmp_path), tmp_path / "orders.toml"
    with ExitStack() as stack:
        address = str(stack.enter_context(server_in_thread()).server.native_address)
        registry = stack.enter_context(waypost.connect(address))
        for name, weight in ("a", 1), ("b", 1), ("c", 4):
            registry.register("orders", port=stack.enter_context(instance(name)), weight=weight)
        command = "run", "--", sys.executable, "-c", CALLER
        program = stack.enter_context(cli.start(*command, server=address, stdin=subprocess.PIPE))

        def call(count: int) -> list[str]:
            program.write_line(str(count))
            return program.read_line().split()

        def calls_under(policy: str) -> list[str]:
            file.write_text(f'source = "shop"\n[services.orders.calls]\npolicy = "{policy}"\n')
            assert cli.run("apply", str(file), server=address).code == 0
            program.expect(lambda: call(1) and f"{policy} picked" in program.err, "it changes")
            return call(60)

        calls = calls_under("random")
        assert set(calls) == set("abc")
        assert calls != calls[:3] * 20
        calls = calls_under("round_robin")
        assert (set(calls), calls) == (set("abc"), calls[:3] * 20)
        assert Counter(calls_under("weighted")) == pytest.approx({"a": 10, "b": 10, "c": 40}, abs=1)
        assert "compared" not in program.err
        calls_under("least_response_time")
        assert "compared" in program.err


@contextmanager
def instance(name: str) -> Iterator[int]:
    def app(_environ: object, start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        return [name.encode()]

    with make_server("127.0.0.1", 0, app) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


async def test_argument_wins_and_the_report_names_each_source(server: LocalServer) -> None:
    await declare_calls(
        server, CallSettings(policy="affinity", key="caller", max_attempts=1, wait_ms=0)
    )
    balancer = waypost.Balancer(str(server.native_address), policy="round_robin", max_attempts=2)
    async with replicas("503") as servers, caller("httpx async", balancer) as call:
        for port in servers.ports:
            await server.register("orders", str(port), host="127.0.0.1", port=port)
        with waypost.explain() as reports:
            assert [(await call("GET", URL)).status for _ in range(3)] == [200] * 3

    assert set(servers.requests) == set(servers.ports)
    for text in "max_attempts=2 (balancer)", "wait=0.0 (service)", "key=None (default)":
        assert text in str(reports[0])


async def test_calls_fail_at_once_after_an_expired_wait_until_one_succeeds(
    server: LocalServer,
) -> None:
    async with (
        replicas(count=1) as servers,
        waypost.connect(str(server.native_address)) as registry,
        caller("httpx async", waypost.Balancer(registry, wait=0.2)) as call,
    ):
        for _ in range(2):
            async with registry.register("orders", port=servers.ports[0]):
                assert (await call("POST", URL)).status == 200
            for reason in "no instance appeared in time", "an earlier wait":
                with (
                    waypost.explain() as reports,
                    pytest.raises(Exception, match=r"(?s)No instance.*wait is 0.2 s"),
                ):
                    await call("POST", URL)
                assert reports[0].gave_up.startswith(reason)


async def test_balancers_that_share_a_route_keep_their_own_settings() -> None:
    async with replicas("ok") as servers:
        address = f"static:orders=127.0.0.1:{servers.ports[0]}"
        async with (
            caller("httpx async", waypost.Balancer(address, max_attempts=1)) as call_once,
            caller("httpx async", waypost.Balancer(address, max_attempts=2)) as call_twice,
        ):
            with waypost.explain() as reports:
                for call in call_once, call_twice, call_once:
                    await call("GET", URL)

    assert [report.settings["max_attempts"] for report in reports] == [1, 2, 1]
