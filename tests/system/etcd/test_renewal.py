"""A running node uses renewed credentials for etcd, and survives a half-written renewal."""

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.certificates import Certificates
from tests.support.etcd import EtcdServer
from tests.system.etcd.nodes import EtcdNode, diskless
from waypost._cli.etcd_options import etcd_settings
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid, WaypostError

READ = rpc.range_request(b"/x")


@pytest.fixture
def files(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certificates")


@pytest.fixture
def secure(files: Certificates, tmp_path: Path) -> Iterator[EtcdServer]:
    server = EtcdServer(
        tmp_path,
        "m0",
        f"--cert-file={files.path('server.crt')}",
        f"--key-file={files.path('server.key')}",
        f"--trusted-ca-file={files.path('ca.crt')}",
        "--client-cert-auth",
        scheme="https",
    ).start()
    yield server
    server.stop()


def settings_of(server: EtcdServer, files: Certificates) -> EtcdSettings:
    """Return settings whose CA file is a copy, which a test can damage without affecting etcd."""
    ca = shutil.copy(files.path("ca.crt"), files.path("trusted.crt"))
    cert, key = files.path("client.crt"), files.path("client.key")
    return EtcdSettings(endpoints=(server.endpoint,), ca=ca, cert=cert, key=key)


async def add_once_connected(node: EtcdNode, number: int) -> None:
    async with asyncio.timeout(30):
        while True:
            try:
                await node.add(number)
            except WaypostError:
                await asyncio.sleep(0.1)
            else:
                return


async def test_node_writes_once_etcd_accepts_only_its_renewed_certificate(
    secure: EtcdServer, files: Certificates, tmp_path: Path
) -> None:
    renewed = Certificates(tmp_path / "renewed")
    async with diskless(settings_of(secure, files)) as node:
        await node.add(1)
        # With another CA for its clients, etcd rejects the first certificate as if it had expired.
        for name in ("client.crt", "client.key", "ca.crt"):
            shutil.copy(renewed.path(name), files.path(name))
        secure.kill()
        await asyncio.to_thread(secure.start)

        await add_once_connected(node, 2)

        assert node.local().keys() == {"o-1", "o-2"}


async def test_half_written_renewal_keeps_the_previous_files(
    secure: EtcdServer, files: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    settings = settings_of(secure, files)
    ca, cert, key = Path(settings.ca), Path(settings.cert), Path(settings.key)
    other_key = Path(files.path("server.key")).read_text()
    damages = [(ca, ""), (ca, ca.read_text()[:200]), (cert, cert.read_text()[:200])]

    with closing(EtcdClient(settings)) as client:
        for file, text in [*damages, (key, ""), (key, other_key)]:
            intact = file.read_text()
            file.write_text(text)
            client.close()  # The next call opens a new connection.

            assert not (await client.range(READ)).kvs
            with pytest.raises(Invalid, match=file.name):
                EtcdClient(settings)
            file.write_text(intact)

    assert caplog.text.count("Keeping the previous contents") == 5


async def test_client_logs_in_with_the_renewed_password(tmp_path: Path) -> None:
    server = EtcdServer(tmp_path, "m0").start()
    file = tmp_path / "password"
    file.write_text("first\n")
    settings = etcd_settings(
        etcd=server.endpoint,
        etcd_prefix="/x",
        etcd_ca=None,
        etcd_cert=None,
        etcd_key=None,
        etcd_user="root",
        etcd_password_file=str(file),
    )

    try:
        server.ctl("user", "add", "root:first")
        server.ctl("user", "grant-role", "root", "root")
        server.ctl("auth", "enable")
        with closing(EtcdClient(settings)) as client:
            file.write_text("sec")
            assert not (await client.range(READ)).kvs

            file.write_text("second\n")
            # The request has the user's name and the new password. It revokes the user's tokens.
            change = b"\x0a\x04root\x12\x06second"
            await client._call("/etcdserverpb.Auth/UserChangePassword", change)  # pyright: ignore[reportPrivateUsage]
            server.ctl("--user=root:second", "put", "/x", "1")

            assert (await client.range(READ)).one.value == b"1"
    finally:
        server.stop()
