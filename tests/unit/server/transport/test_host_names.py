"""Tests for resolving the host names of providers, including with an unresponsive resolver."""

import asyncio
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.name_server import NameServer
from tests.support.waiting import wait_until
from waypost._base.net import host_names
from waypost._base.net.host_names import THREADS_MAX, HostNames
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.frames import encode_frame
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.app import Server
from waypost._server.cluster import bootstrap
from waypost._server.config import NodeConfig, ServerConfig
from waypost._server.features.checks.reachability import Reachability
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.transport.dialer import Dialer
from waypost._server.transport.peer_frames import BOOTSTRAP, PEER_VERSION, BootstrapRequest, encode


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.unblock.set()


async def test_hanging_lookups_time_out_without_blocking_probes(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "LOOKUP_TIMEOUT_S", 0.05)

    hosts = [f"slow-{number}" for number in range(2 * THREADS_MAX)]
    probes, reachability = Probes(Dialer()), Reachability(Dialer())
    checks = [Check("c", kind="tcp", target=f"{host}:1", timeout_ms=100) for host in hosts]
    async with asyncio.TaskGroup() as tasks:
        for check in checks:
            tasks.create_task(probes.probe(check))
        response = tasks.create_task(reachability.test("slow", 1, ""))

    assert "the name lookup timed out" in response.result().why
    assert not names.unblock.is_set()


async def test_concurrent_lookups_of_a_name_are_merged(names: NameServer) -> None:
    resolver = HostNames(ttl_s=600)
    for host in ("localhost", "missing"):
        results = await asyncio.gather(
            *(resolver.resolve(host) for _ in range(50)), return_exceptions=True
        )
        again = await asyncio.gather(resolver.resolve(host), return_exceptions=True)
        assert {str(each) for each in results} == {str(again[0])}
    assert await resolver.resolve("localhost") == ("127.0.0.1",)
    assert await resolver.resolve("::1") == ("::1",)
    assert names.requests == ["localhost", "missing"]


async def test_canceled_lookup_is_skipped(names: NameServer) -> None:
    resolver = HostNames()
    slow = [asyncio.create_task(resolver.resolve(f"slow-{n}")) for n in range(THREADS_MAX)]
    cancelled = asyncio.create_task(resolver.resolve("cancelled"))
    await asyncio.sleep(0)
    wanted = asyncio.create_task(resolver.resolve("wanted"))
    await asyncio.sleep(0)
    cancelled.cancel()
    names.unblock.set()
    await asyncio.wait([*slow, cancelled])

    assert await wanted == ("127.0.0.1",)
    assert "cancelled" not in names.requests
    assert len(names.requests) == THREADS_MAX + 1


async def test_first_lookup_goes_before_refreshes(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "THREADS_MAX", 1)
    monkeypatch.setattr(host_names, "REFRESH_WAIT_S", 600)
    resolver = HostNames()
    await resolver.resolve("known")
    lookups = asyncio.gather(*map(resolver.resolve, ("slow", "known", "new")))
    await asyncio.sleep(0)

    names.unblock.set()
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


@pytest.mark.usefixtures("names")
async def test_slow_names_of_one_tenant_leave_threads_for_another() -> None:
    dialer = Dialer()
    ACCOUNT.set("guest")
    slow = [asyncio.create_task(dialer.load_names(f"slow-{n}", "")) for n in range(2 * THREADS_MAX)]
    await asyncio.sleep(0)
    ACCOUNT.set("web")

    await dialer.load_names("known", "")

    assert not any(task.done() for task in slow)
    for task in slow:
        task.cancel()
    await asyncio.wait(slow)


@pytest.mark.slow
@pytest.mark.parametrize("are_refreshes", [False, True])
async def test_lookups_count_toward_their_tenant_until_their_threads_end(
    names: NameServer, monkeypatch: pytest.MonkeyPatch, *, are_refreshes: bool
) -> None:
    async def probe(host: str) -> ProbeResult:
        return await probes.probe(Check("c", kind="tcp", target=f"{host}:1"))

    monkeypatch.setattr("waypost._server.transport.dialer.NAME_TTL_S", 0)
    probes, slow = Probes(Dialer()), [f"slow-{number}" for number in range(2 * THREADS_MAX)]
    ACCOUNT.set("guest")
    if are_refreshes:
        names.unblock.set()
        await asyncio.gather(*map(probe, slow))
        names.unblock.clear()
    with monkeypatch.context() as patch:
        patch.setattr(host_names, "LOOKUP_TIMEOUT_S", 0.01)
        await asyncio.gather(*map(probe, [*slow, "shared"]))
    assert "shared" not in names.requests
    ACCOUNT.set("web")

    for host in "own", "shared":
        assert not (await probe(host)).is_busy
        assert host in names.requests

    ACCOUNT.set("guest")
    names.unblock.set()
    assert not (await probe("later")).is_busy


async def test_names_of_one_tenant_do_not_displace_the_last_known_address_of_another(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "NAMES_MAX", 8)
    monkeypatch.setattr("waypost._server.transport.lookup_shares.RETAINED_MAX", 4)
    monkeypatch.setattr("waypost._server.transport.lookup_shares._RETAINED_AFTER_TRIM", 2)
    resolver = Dialer()._names
    ACCOUNT.set("web")
    await resolver.resolve("web")
    ACCOUNT.set("guest")
    for host in ("web", *(f"guest-{number}" for number in range(20))):
        await resolver.resolve(host)
    names.error = socket.EAI_AGAIN

    assert await resolver.resolve("web") == ("127.0.0.1",)
    assert len(resolver._names) <= 8


async def test_changed_address_is_used_immediately(
    names: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "REFRESH_WAIT_S", 600)
    resolver = HostNames()
    await resolver.resolve("node")
    names.address = "127.0.0.2"

    assert await resolver.resolve("node") == ("127.0.0.2",)


async def test_last_known_address_is_used_while_a_lookup_hangs(names: NameServer) -> None:
    resolver = HostNames()
    names.unblock.set()
    await resolver.resolve("slow")
    names.unblock.clear()

    assert [await resolver.resolve("slow") for _ in range(2)] == [("127.0.0.1",)] * 2
    await wait_until(lambda: len(names.requests) > 1, "the refresh has reached the name server")
    assert names.requests == ["slow"] * 2


@pytest.mark.parametrize("forgets_deleted", [False, True])
async def test_last_known_address_survives_a_failed_lookup(
    names: NameServer, monkeypatch: pytest.MonkeyPatch, forgets_deleted: bool
) -> None:
    monkeypatch.setattr(host_names, "REFRESH_WAIT_S", 600)
    resolver = HostNames(forgets_deleted=forgets_deleted)
    await resolver.resolve("node")
    names.error = socket.EAI_AGAIN
    assert await resolver.resolve("node") == ("127.0.0.1",)

    names.error = socket.EAI_NONAME
    (result,) = await asyncio.gather(resolver.resolve("node"), return_exceptions=True)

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
        request = encode_frame(
            BOOTSTRAP, 1, encode(BootstrapRequest(PEER_VERSION, 7, "new", "127.0.0.1:1", []))
        )
        # The lookups must take longer than the timeouts of 1 s.
        asyncio.get_running_loop().call_later(1.3, names.unblock.set)

        connection, probed, tested, (response, _) = await asyncio.gather(
            open_connection(Address("slow-client", port), 1.0, ClientOrigin()),
            Probes(Dialer()).probe(check),
            Reachability(Dialer()).test("slow-provider", port, "127.0.0.1"),
            bootstrap.send_request(f"slow-seed:{port}", request, NodeKeys("", "new")),
        )
        connection.abort("test finished")
    finally:
        await server.stop()

    assert (probed.status, tested.why) == ("passing", "")
    assert response.cluster == connection.welcome.cluster
