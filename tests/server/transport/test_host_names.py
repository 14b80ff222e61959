"""Tests for resolving the host names of providers, including with an unresponsive resolver."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from waypost._protocol.health_checks import Check
from waypost._server.probes.probe import Probes
from waypost._server.registry.operations.reachability import Reachability
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.host_names import THREADS_MAX, HostNames


class NameServer:
    """Stands in for libc's resolver: names that begin with ``slow`` are answered by ``go_on``."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.go_on = threading.Event()

    def getaddrinfo(self, host: str, port: object, **_: object) -> list[Any]:
        self.requests.append(host)
        if host.startswith("slow"):
            self.go_on.wait()
        if host.endswith("missing"):
            raise socket.gaierror(-2, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))] * 2


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.go_on.set()


async def test_a_name_server_that_does_not_answer_keeps_no_node_from_stopping(
    names: NameServer,
) -> None:
    async def main() -> str:
        hosts = [f"slow-{number}" for number in range(2 * THREADS_MAX)]
        probes, reachability = Probes(Dialer()), Reachability(Dialer())
        checks = [Check("c", kind="tcp", target=f"{host}:1", timeout_ms=100) for host in hosts]
        async with asyncio.TaskGroup() as tasks:
            for each in checks:
                tasks.create_task(probes.probe(each))
            response = tasks.create_task(reachability.test("slow", 1, ""))
        return response.result().why

    assert "did not respond within 1 s" in await main()
    assert not names.go_on.is_set()


async def test_a_name_is_looked_up_once_for_everybody_who_waits_for_it(names: NameServer) -> None:
    there = HostNames()
    for host in ("localhost", "missing"):
        found = await asyncio.gather(
            *(there.resolve(host) for _ in range(50)), return_exceptions=True
        )
        again = await asyncio.gather(there.resolve(host), return_exceptions=True)
        assert {str(each) for each in found} == {str(again[0])}
    assert await there.resolve("localhost") == ("127.0.0.1",)
    assert await there.resolve("::1") == ("::1",)
    assert names.requests == ["localhost", "missing"]


async def test_a_name_for_which_nobody_waits_any_more_is_not_looked_up(names: NameServer) -> None:
    async def main() -> tuple[str, ...]:
        there = HostNames()
        slow = [asyncio.create_task(there.resolve(f"slow-{n}")) for n in range(THREADS_MAX)]
        given_up = asyncio.create_task(there.resolve("given-up"))
        await asyncio.sleep(0)
        wanted = asyncio.create_task(there.resolve("wanted"))
        await asyncio.sleep(0)
        given_up.cancel()
        names.go_on.set()
        await asyncio.wait([*slow, given_up])
        return await wanted

    assert await main() == ("127.0.0.1",)
    assert "given-up" not in names.requests
    assert len(names.requests) == THREADS_MAX + 1
