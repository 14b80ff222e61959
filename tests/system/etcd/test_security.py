"""Tests for connecting to etcd with valid and invalid certificates, users and permissions."""

import asyncio
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.support.secured import allow, connection_string_for
from tests.system.etcd.logs import writer
from tests.system.etcd.servers import EtcdServer
from tests.unit.server.cluster.nodes import scenario
from waypost._client.admin import read_status
from waypost._client.backoff import Backoff
from waypost._protocol.wire import ClusterRequest
from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.engine.etcd.preflight import preflight
from waypost._server.interop.etcd import client as etcd_client
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import CutOff, Invalid, TimedOut, Unauthenticated


class Certificates:
    """An authority, a server's and a client's certificate."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir()
        self._openssl("req", "-x509", *_NEW, "ca.key", "-out", "ca.crt", "-subj", "/CN=test ca")
        for name in ("server", "client"):
            self._openssl(
                "req", *_NEW, f"{name}.key", "-out", f"{name}.csr", "-subj", f"/CN={name}"
            )
            (directory / "names").write_text("subjectAltName=IP:127.0.0.1,DNS:localhost\n")
            signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial", "-days", "2")
            self._openssl(
                "x509", "-req", "-in", f"{name}.csr", "-out", f"{name}.crt", *signed,
                "-extfile", "names",
            )  # fmt: skip

    def path(self, name: str) -> str:
        return str(self.directory / name)

    def _openssl(self, *arguments: str) -> None:
        done = subprocess.run(
            ["openssl", *arguments], cwd=self.directory, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr


_NEW = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout")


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
async def test_a_certificate_that_etcd_trusts_gets_in(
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
        assert a.follower.request_ids == [1]


async def test_without_a_certificate_or_tls_nobody_gets_in(
    secure: str, certificates: Certificates
) -> None:
    without = EtcdSettings(endpoints=(secure,), ca=certificates.path("ca.crt"))
    plain = EtcdSettings(endpoints=(secure.replace("https", "http"),))

    for settings in (without, plain):
        client = EtcdClient(settings)
        client.read_s = 0.5
        with pytest.raises(TimedOut, match=re.escape(secure.removeprefix("https"))):
            await client.range(rpc.range_request(b"/test/x"))
        client.close()


async def test_a_secured_registry_does_not_move_to_an_etcd_that_anybody_may_write(
    certificates: Certificates, tmp_path: Path
) -> None:
    files = [
        f"--{what}-file={certificates.path(f'server.{end}')}"
        for what, end in (("cert", "crt"), ("key", "key"))
    ]
    etcd = EtcdServer(tmp_path, "m0", *files, scheme="https").start()

    try:
        async with scenario(tmp_path) as world:

            async def switch(**settings: str) -> str:
                request = ClusterRequest("switch", engine="etcd", settings=settings)
                return (await world.up["a"].registry.cluster(request)).engine

            access = EtcdSettings(endpoints=(), ca=certificates.path("ca.crt"))
            await world.start("a", must_be_secured=True, etcd=access)
            with pytest.raises(Invalid, match="does not use TLS"):
                await switch(endpoints=etcd.endpoint.replace("https", "http"))
            with pytest.raises(Invalid, match="accepts writes without credentials"):
                await switch(endpoints=etcd.endpoint)
            assert await switch(endpoints=etcd.endpoint, anyway="yes") == "etcd"
    finally:
        etcd.stop()


async def test_nodes_without_a_disk_are_secured_by_the_secret_file(
    secure: str, certificates: Certificates, tmp_path: Path
) -> None:
    ca, cert, key = map(certificates.path, ("ca.crt", "client.crt", "client.key"))
    etcd = EtcdSettings(endpoints=(secure,), prefix="/secured", ca=ca, cert=cert, key=key)
    (tmp_path / "secret").write_text(generate_cluster_secret())

    async with scenario(tmp_path) as world:
        for name in "ab":
            config = NodeConfig(
                name=name, etcd=etcd, secret_file=str(tmp_path / "secret"), must_be_secured=True
            )
            node = Server(ServerConfig(node=config, native_port=0, http_port=None))
            await node.start()
            world.up[name] = node
        token = await allow(world.up["a"], "orders")
        await node.node.barrier()

        assert (await read_status(connection_string_for(node, token)))[0].mode == "enforced"
        with pytest.raises(Unauthenticated):
            await read_status(node.native_address)


def test_files_that_cannot_be_are_told_by_name() -> None:
    with pytest.raises(Invalid, match=re.escape("/nowhere/ca.crt")):
        EtcdClient(EtcdSettings(endpoints=("https://h:1",), ca="/nowhere/ca.crt"))
    with pytest.raises(Invalid, match="must be specified together"):
        EtcdClient(EtcdSettings(endpoints=("https://h:1",), cert="/some.crt"))
    with pytest.raises(Invalid, match="Use http://host:port"):
        EtcdClient(EtcdSettings(endpoints=("127.0.0.1:2379",)))


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path_factory.mktemp("guarded"), "m0", "--auth-token-ttl=2").start()
    server.ctl("user", "add", "root:top")
    server.ctl("user", "grant-role", "root", "root")
    server.ctl("user", "add", "waypost:secret")
    server.ctl("role", "add", "registry")
    server.ctl("role", "grant-permission", "registry", "--prefix=true", "readwrite", "/mine/")
    server.ctl("user", "grant-role", "waypost", "registry")
    server.ctl("auth", "enable")
    yield server
    server.stop()


def _user(server: EtcdServer, prefix: str = "/mine", password: str = "secret") -> EtcdSettings:
    return EtcdSettings(
        endpoints=(server.endpoint,), prefix=prefix, user="waypost", password=password
    )


async def test_a_user_with_rights_below_the_prefix_gets_in(guarded: EtcdServer) -> None:
    async with writer(_user(guarded)) as a, writer(_user(guarded), "b") as b:
        await a.append(b"1", 1)
        await b.follower.count(1)


async def test_write_is_retryable_while_etcd_rejects_the_credentials(guarded: EtcdServer) -> None:
    async with writer(_user(guarded, "/mine/revoked")) as a:
        guarded.ctl("--user=root:top", "user", "revoke-role", "waypost", "registry")
        try:
            await a.append(b"1", 1)
        finally:
            guarded.ctl("--user=root:top", "user", "grant-role", "waypost", "registry")

        assert isinstance(a.follower.refusals[1], CutOff)
        assert "rejected the credentials" in str(a.follower.refusals[1])


async def test_a_token_that_etcd_forgets_is_asked_for_again(guarded: EtcdServer) -> None:
    async with writer(_user(guarded, "/mine/again")) as a:
        await a.append(b"1", 1)
        guarded.kill()  # tokens are in its memory alone
        guarded.start(wait=False)
        await a.append(b"2", 2)
        while 2 in a.follower.refusals and b"3" not in a.follower.payloads:
            await a.append(b"3", 3)

        assert a.follower.payloads[-1] in (b"2", b"3")
        assert a.follower.end is None


def _logins(server: EtcdServer) -> int:
    metrics = httpx.get(f"{server.endpoint}/metrics", trust_env=False).text
    (count,) = re.findall(r'grpc_server_started_total.*"Authenticate".* (\d+)', metrics)
    return int(count)


async def test_concurrent_calls_share_one_login(guarded: EtcdServer) -> None:
    before = _logins(guarded)
    with closing(EtcdClient(_user(guarded))) as client:
        await asyncio.gather(*(client.range(rpc.range_request(b"/mine/x")) for _ in range(10)))

    assert _logins(guarded) == before + 1


async def test_client_logs_in_again_after_a_timeout(
    guarded: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, etcd 3.4.23 blocks a call with an earlier token until its deadline.

    The test pauses etcd instead, because a restored etcd may reject the token at the deadline.
    """
    request = rpc.range_request(b"/mine/x")
    with closing(EtcdClient(_user(guarded))) as client:
        await client.range(request)
        before = _logins(guarded)
        with monkeypatch.context() as patch:
            patch.setattr(etcd_client, "CALL_S_MAX", 0.05)
            guarded.pause_process()
            try:
                with pytest.raises(TimedOut):
                    await client.txn([], [rpc.get(b"/mine/x")])
            finally:
                guarded.go_on()

        await client.range(request)

    assert _logins(guarded) > before


async def test_leader_is_seen_before_the_login(guarded: EtcdServer) -> None:
    """Unlike 3.4.23, etcd 3.7.4 requires a token for the member list (GHSA-q8m4-xhhv-38mg)."""
    with closing(EtcdClient(_user(guarded))) as client:
        assert await client.has_leader()


async def test_rejected_logins_back_off(
    guarded: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "LOGIN", Backoff(base_ms=0, cap_ms=0, min_ms=600_000))
    before, request = _logins(guarded), rpc.range_request(b"/mine/x")
    with closing(EtcdClient(_user(guarded, password="guess"))) as client:
        with pytest.raises(Invalid, match="authentication failed"):
            await client.range(request)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.range(request), 0.5)
    await asyncio.sleep(0)  # Let the canceled login finish.

    assert _logins(guarded) == before + 1


async def test_timeout_grows_until_a_slow_etcd_can_respond(
    guarded: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "CALL_S", 0.005)  # A login takes ten times as long.
    with closing(EtcdClient(_user(guarded))) as client:
        client.read_s = 60

        assert not (await client.range(rpc.range_request(b"/mine/x"))).kvs


async def test_wrong_credentials_and_missing_rights_are_told(guarded: EtcdServer) -> None:
    wrong = _user(guarded, password="guess")
    elsewhere = _user(guarded, prefix="/other")
    nobody = EtcdSettings(endpoints=(guarded.endpoint,), prefix="/mine")

    for settings, why in (
        (wrong, "authentication failed"),
        (elsewhere, "permission denied"),
        (nobody, "user name is empty"),
    ):
        with pytest.raises(Invalid, match=why):
            async with writer(settings):
                pass


async def test_preflight_says_what_is_missing(guarded: EtcdServer) -> None:
    client = EtcdClient(_user(guarded))
    here = await preflight(client, "/mine")
    elsewhere = await preflight(client, "/other", state_bytes=1 << 30)
    client.close()

    assert here == []
    reported = " | ".join(elsewhere)
    for what in ("transaction check failed", "permission denied", "exceeds the default quota"):
        assert what in reported, reported
