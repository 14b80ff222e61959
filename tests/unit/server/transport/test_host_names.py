"""Tests for resolving the host names of providers, including with an unresponsive resolver."""

import asyncio
import socket
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from waypost._client import host_names
from waypost._client.connection import ClientOrigin, open_connection
from waypost._client.host_names import THREADS_MAX, HostNames
from waypost._protocol.addresses import Address
from waypost._protocol.frames import encode_frame
from waypost._protocol.health_checks import Check
from waypost._protocol.host_port import split_host_port
from waypost._server.app import Server
from waypost._server.cluster import bootstrap
from waypost._server.config import NodeConfig, ServerConfig
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.reachability import Reachability
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.peer_frames import BOOTSTRAP, PEER_VERSION, BootstrapRequest, encode


class NameServer:
    """Stands in for libc's resolver: names that begin with ``slow`` are answered by ``go_on``."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.go_on = threading.Event()
        self.error = 0
        self.address = "127.0.0.1"

    def getaddrinfo(self, host: str, port: object, **_: object) -> list[Any]:
        self.requests.append(host)
        if host.startswith("slow"):
            self.go_on.wait()
        if host.endswith("missing"):
            raise socket.gaierror(-2, "Name or service not known")
        if self.error:
            raise socket.gaierror(self.error, "Lookup failed")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.address, port))] * 2


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.go_on.set()


async def test_a_name_server_that_does_not_answer_keeps_no_node_from_stopping(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "LOOKUP_TIMEOUT_S", 0.05)

    async def main() -> str:
        hosts = [f"slow-{number}" for number in range(2 * THREADS_MAX)]
        probes, reachability = Probes(Dialer()), Reachability(Dialer())
        checks = [Check("c", kind="tcp", target=f"{host}:1", timeout_ms=100) for host in hosts]
        async with asyncio.TaskGroup() as tasks:
            for each in checks:
                tasks.create_task(probes.probe(each))
            response = tasks.create_task(reachability.test("slow", 1, ""))
        return response.result().why

    assert "the name lookup timed out" in await main()
    assert not names.go_on.is_set()


async def test_a_name_is_looked_up_once_for_everybody_who_waits_for_it(names: NameServer) -> None:
    there = HostNames(ttl_s=600)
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
    async def main() -> Sequence[str]:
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


async def test_first_lookup_goes_before_refreshes(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "THREADS_MAX", 1)
    monkeypatch.setattr(host_names, "REFRESH_WAIT_S", 600)
    there = HostNames()
    await there.resolve("known")
    lookups = asyncio.gather(*map(there.resolve, ("slow", "known", "new")))
    await asyncio.sleep(0)

    names.go_on.set()
    await lookups

    assert names.requests == ["known", "slow", "new", "known"]


@pytest.mark.usefixtures("names")
async def test_probe_is_not_failed_by_the_lookups_of_other_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(host_names, "THREADS_MAX", 1)
    monkeypatch.setattr(host_names, "LOOKUP_TIMEOUT_S", 0.01)
    probes = Probes(Dialer())

    results = [
        await probes.probe(Check("c", kind="tcp", target=f"{host}:1"))
        for host in ("slow", "queued", "queued")
    ]

    assert [each.is_busy for each in results] == [False, True, True]


async def test_changed_address_is_used_at_once(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "REFRESH_WAIT_S", 600)
    there = HostNames()
    await there.resolve("node")
    names.address = "127.0.0.2"

    assert await there.resolve("node") == ("127.0.0.2",)


async def test_last_known_address_is_used_while_a_lookup_hangs(names: NameServer) -> None:
    there = HostNames()
    names.go_on.set()
    await there.resolve("slow")
    names.go_on.clear()

    assert [await there.resolve("slow") for _ in range(2)] == [("127.0.0.1",)] * 2
    assert names.requests == ["slow"] * 2


@pytest.mark.parametrize("forgets_deleted", [False, True])
async def test_last_known_address_survives_a_failed_lookup(
    names: NameServer, monkeypatch: pytest.MonkeyPatch, forgets_deleted: bool
) -> None:
    monkeypatch.setattr(host_names, "REFRESH_WAIT_S", 600)
    there = HostNames(forgets_deleted=forgets_deleted)
    await there.resolve("node")
    names.error = socket.EAI_AGAIN
    assert await there.resolve("node") == ("127.0.0.1",)

    names.error = socket.EAI_NONAME
    (result,) = await asyncio.gather(there.resolve("node"), return_exceptions=True)

    assert isinstance(result, socket.gaierror) == forgets_deleted


async def test_slow_lookup_does_not_count_toward_connect_timeouts(
    names: NameServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(bootstrap, "REQUEST_TIMEOUT_S", 1.0)
    config = NodeConfig(data_dir=str(tmp_path))
    server = Server(ServerConfig(node=config, native_port=0, http_port=None))
    await server.start()
    try:
        port = split_host_port(server.native_address)[1]
        check = Check("c", kind="tcp", target=f"slow-check:{port}", timeout_ms=1000)
        question = encode_frame(
            BOOTSTRAP, 1, encode(BootstrapRequest(PEER_VERSION, 7, "new", "127.0.0.1:1", []))
        )
        asyncio.get_running_loop().call_later(1.3, names.go_on.set)

        connection, probed, tested, (response, _) = await asyncio.gather(
            open_connection(Address("slow-client", port), 1.0, ClientOrigin()),
            Probes(Dialer()).probe(check),
            Reachability(Dialer()).test("slow-provider", port, "127.0.0.1"),
            bootstrap.send_request(f"slow-seed:{port}", question, NodeKeys("", "new")),
        )
        connection.abort("test finished")
    finally:
        await server.stop()

    assert (probed.status, tested.why) == ("passing", "")
    assert response.cluster == connection.welcome.cluster
