"""Tests for connecting to etcd with valid and invalid certificates, users and permissions."""

import asyncio
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest
from msgspec.structs import replace

from tests.support.certificates import Certificates
from tests.support.etcd import ROOT_PASSWORD, USER, EtcdServer, enable_auth
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import wait_until
from tests.system.etcd.logs import writer
from tests.system.etcd.nodes import credentials_of, diskless, running
from waypost._base.net.backoff import Backoff
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._client.admin import read_status
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.engine.etcd.preflight import preflight
from waypost._server.engine.etcd.registry_setup import create_registry
from waypost._server.etcd_client import channels as etcd_channels
from waypost._server.etcd_client import client as etcd_client
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import CutOff, Invalid, TimedOut, Unauthenticated


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("tls") / "certificates")


@pytest.fixture(scope="module")
def secure(certificates: Certificates, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = EtcdServer(
        tmp_path_factory.mktemp("secure"),
        "m0",
        f"--cert-file={certificates.path('server.crt')}",
        f"--key-file={certificates.path('server.key')}",
        f"--trusted-ca-file={certificates.path('ca.crt')}",
        "--client-cert-auth",
        scheme="https",
    ).start()
    yield server.endpoint
    server.stop()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_trusted_client_certificate_is_accepted(
    secure: str, certificates: Certificates, host: str
) -> None:
    settings = EtcdSettings(
        endpoints=(secure.replace("127.0.0.1", host),),
        prefix=f"/{host}",
        ca=certificates.path("ca.crt"),
        cert=certificates.path("client.crt"),
        key=certificates.path("client.key"),
    )

    async with writer(settings) as a:
        await a.append(b"1", 1)
        assert a.recorder.request_ids == [1]


async def test_client_without_a_certificate_or_tls_is_rejected(
    secure: str, certificates: Certificates
) -> None:
    without = EtcdSettings(endpoints=(secure,), ca=certificates.path("ca.crt"))
    plain = EtcdSettings(endpoints=(secure.replace("https", "http"),))

    for settings in (without, plain):
        client = EtcdClient(settings)
        client.read_s = 0
        with pytest.raises(TimedOut, match=re.escape(secure.removeprefix("https"))):
            await client.range(rpc.range_request(b"/test/x"))
        client.close()


async def test_secured_registry_does_not_move_to_an_open_etcd(
    certificates: Certificates, tmp_path: Path
) -> None:
    files = [
        f"--{what}-file={certificates.path(f'server.{end}')}"
        for what, end in (("cert", "crt"), ("key", "key"))
    ]
    etcd = EtcdServer(tmp_path, "m0", *files, scheme="https").start()

    access = EtcdSettings(endpoints=(), ca=certificates.path("ca.crt"))
    config = NodeConfig(name="a", data_dir=str(tmp_path / "a"), must_be_secured=True, etcd=access)
    try:
        async with running(config) as a:

            async def switch(**settings: str) -> str:
                request = ClusterRequest("switch", engine="etcd", settings=settings)
                return (await a.registry.admin.cluster(request)).engine

            with pytest.raises(Invalid, match="does not use TLS"):
                await switch(endpoints=etcd.endpoint.replace("https", "http"))
            with pytest.raises(Invalid, match="accepts writes without credentials"):
                await switch(endpoints=etcd.endpoint)
            assert await switch(endpoints=etcd.endpoint, anyway="yes") == "etcd"
    finally:
        etcd.stop()


async def test_diskless_nodes_are_secured_by_the_secret_file(
    secure: str, certificates: Certificates, tmp_path: Path
) -> None:
    ca, cert, key = map(certificates.path, ("ca.crt", "client.crt", "client.key"))
    etcd = EtcdSettings(endpoints=(secure,), prefix="/secured", ca=ca, cert=cert, key=key)
    (tmp_path / "secret").write_text(generate_cluster_secret())
    options = {"secret_file": str(tmp_path / "secret"), "must_be_secured": True}
    with closing(EtcdClient(etcd)) as client:
        await create_registry(client, etcd.prefix)

    async with diskless(etcd, "a", **options) as a, diskless(etcd, "b", **options) as b:
        token = await allow(a, "orders")
        await b.node.barrier()

        assert (await read_status(connection_string_for(b, token)))[0].mode == "enforced"
        with pytest.raises(Unauthenticated):
            await read_status(b.native_address)
        await wait_until(lambda: b.registry.status().builds.keys() == {"a", "b"})


def test_invalid_connection_settings_are_rejected() -> None:
    with pytest.raises(Invalid, match=re.escape("/nowhere/ca.crt")):
        EtcdClient(EtcdSettings(endpoints=("https://h:1",), ca="/nowhere/ca.crt"))
    with pytest.raises(Invalid, match="must be specified together"):
        EtcdClient(EtcdSettings(endpoints=("https://h:1",), cert="/some.crt"))
    with pytest.raises(Invalid, match="Use http://host:port"):
        EtcdClient(EtcdSettings(endpoints=("127.0.0.1:2379",)))


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path_factory.mktemp("guarded")).start()
    enable_auth(server)
    yield server
    server.stop()


async def test_user_needs_access_only_to_the_prefix(guarded: EtcdServer) -> None:
    settings = guarded.settings()
    async with writer(settings) as a, writer(settings, "b") as b:
        await a.append(b"1", 1)
        await b.recorder.wait_for(1)


async def test_write_is_retryable_while_etcd_rejects_the_credentials(guarded: EtcdServer) -> None:
    async with writer(guarded.settings("/waypost/revoked")) as a:
        guarded.ctl("user", "revoke-role", USER, "waypost")
        try:
            await a.append(b"1", 1)
        finally:
            guarded.ctl("user", "grant-role", USER, "waypost")

        assert isinstance(a.recorder.refusals[1], CutOff)
        assert "rejected the credentials" in str(a.recorder.refusals[1])


async def test_client_logs_in_again_after_etcd_restarts(guarded: EtcdServer) -> None:
    async with writer(guarded.settings("/waypost/again")) as a:
        await a.append(b"1", 1)
        guarded.kill()  # etcd keeps its tokens only in memory.
        await asyncio.to_thread(guarded.start)
        a.log.writer.write_s = 60  # The client may need seconds to connect again.
        await a.append(b"2", 2)

        assert a.recorder.request_ids == [1, 2]
        assert a.recorder.end is None


def _logins(server: EtcdServer) -> int:
    metrics = httpx.get(f"{server.endpoint}/metrics", trust_env=False).text
    (count,) = re.findall(r'grpc_server_started_total.*"Authenticate".* (\d+)', metrics)
    return int(count)


async def test_concurrent_calls_share_one_login(guarded: EtcdServer) -> None:
    before = _logins(guarded)
    with closing(EtcdClient(guarded.settings())) as client:
        await asyncio.gather(*(client.range(rpc.range_request(b"/waypost/x")) for _ in range(10)))

    assert _logins(guarded) == before + 1


async def test_client_logs_in_again_after_a_timeout(
    guarded: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, etcd 3.4.23 blocks a call with an earlier token until its deadline.

    The test pauses etcd instead, because a restored etcd may reject the token at the deadline.
    """
    request = rpc.range_request(b"/waypost/x")
    with closing(EtcdClient(guarded.settings())) as client:
        await client.range(request)
        before = _logins(guarded)
        with monkeypatch.context() as patch:
            patch.setattr(etcd_channels, "CALL_S_MAX", 0.05)
            guarded.pause()
            try:
                with pytest.raises(TimedOut):
                    await client.txn([], [rpc.get(b"/waypost/x")])
            finally:
                guarded.resume()

        await client.range(request)

    assert _logins(guarded) > before


async def test_leader_is_seen_before_the_login(guarded: EtcdServer) -> None:
    """Unlike 3.4.23, etcd 3.7.4 requires a token for the member list (GHSA-q8m4-xhhv-38mg)."""
    with closing(EtcdClient(guarded.settings())) as client:
        assert await client.has_leader()


async def test_rejected_logins_back_off(
    guarded: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "LOGIN", Backoff(base_ms=0, cap_ms=0, min_ms=600_000))
    before, request = _logins(guarded), rpc.range_request(b"/waypost/x")
    with closing(EtcdClient(replace(guarded.settings(), password="guess"))) as client:
        with pytest.raises(Invalid, match="authentication failed"):
            await client.range(request)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):  # The next login is ten minutes away.
                await client.range(request)
    await asyncio.sleep(0)  # Let the canceled login finish.

    assert _logins(guarded) == before + 1


async def test_timeout_grows_until_a_slow_etcd_can_respond(
    guarded: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_channels, "CALL_S", 0.000_1)  # No login is that fast.
    with closing(EtcdClient(guarded.settings())) as client:
        client.read_s = 60

        assert not (await client.range(rpc.range_request(b"/waypost/x"))).kvs


async def test_wrong_credentials_and_permissions_are_reported(guarded: EtcdServer) -> None:
    wrong = replace(guarded.settings(), password="guess")
    elsewhere = guarded.settings("/other")
    anonymous = EtcdSettings(endpoints=(guarded.endpoint,), prefix="/waypost")

    for settings, why in (
        (wrong, "authentication failed"),
        (elsewhere, "permission denied"),
        (anonymous, "user name is empty"),
    ):
        with pytest.raises(Invalid, match=why):
            async with writer(settings):
                pass


async def test_preflight_lists_every_failed_check(guarded: EtcdServer) -> None:
    client = EtcdClient(guarded.settings())
    allowed = await preflight(client, "/waypost")
    elsewhere = await preflight(client, "/other")
    client.close()

    assert allowed == []
    reported = " | ".join(elsewhere)
    for what in ("transaction check failed", "permission denied"):
        assert what in reported, reported


async def test_preflight_compares_the_state_with_the_quota(guarded: EtcdServer) -> None:
    root = EtcdSettings(endpoints=(guarded.endpoint,), user="root", password=ROOT_PASSWORD)
    with closing(EtcdClient(root)) as client:
        (finding,) = await preflight(client, "/waypost", state_bytes=1 << 30)

    assert "exceeds the default quota" in finding


async def test_preflight_reports_a_wrong_password_once(guarded: EtcdServer) -> None:
    with closing(EtcdClient(replace(guarded.settings(), password="guess"))) as client:
        (finding,) = await preflight(client, "/waypost")

    assert "authentication failed" in finding


async def test_registry_runs_without_the_calls_that_only_root_may_make(
    guarded: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd 3.6.5 refuses the status, and 3.5.28 also the alarms. All versions refuse this call."""
    for method in "STATUS", "ALARM":
        monkeypatch.setattr(rpc, method, "/etcdserverpb.Auth/UserList")

    first = guarded.settings("/waypost/first")
    with closing(EtcdClient(first)) as client:
        await create_registry(client, first.prefix)
    async with diskless(first) as node:
        await node.add(1)

    access = credentials_of(guarded.settings())
    async with running(NodeConfig(name="a", data_dir=str(tmp_path), etcd=access)) as node:
        settings = {"endpoints": guarded.endpoint, "prefix": "/waypost/switched"}
        request = ClusterRequest("switch", engine="etcd", settings=settings)
        assert (await node.registry.admin.cluster(request)).engine == "etcd"
        await node.add(1)
