"""Nodes authenticate with the cluster secret, and reveal nothing to unauthenticated peers."""

import asyncio
import ssl
from pathlib import Path

import pytest

import waypost
from tests.support.clusters import Cluster
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._base.protocol.versions import NEWEST, Build
from waypost._server.pki.cluster_secret import generate_cluster_secret, read_cluster_secret
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    BOOTSTRAP,
    BOOTSTRAP_RESPONSE,
    PEER_HELLO,
    PEER_VERSION,
    PEER_WELCOME,
    BootstrapRequest,
    PeerHello,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
def secret_file(tmp_path: Path) -> str:
    (tmp_path / "secret").write_text(generate_cluster_secret())
    return str(tmp_path / "secret")


async def send_first_frame(
    address: str, kind: int, body: bytes, tls: ssl.SSLContext | None = None
) -> tuple[int, bytes]:
    """Send one frame on a new connection, and return the response's kind and body."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
    frames = FrameReader(1 << 20)
    try:
        writer.write(encode_frame(kind, 1, body))
        while data := await reader.read(1 << 16):
            for response_kind, _, content in frames.feed(data):
                return response_kind, bytes(content)
        raise AssertionError("The node closed the connection without a response.")
    finally:
        writer.close()


@pytest.mark.parametrize("is_secured", [False, True])
async def test_secured_node_rejects_peers_without_the_secret(
    tmp_path: Path, secret_file: str, is_secured: bool
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(secret_file=secret_file if is_secured else "")
        await cluster.register("a", "before")
        node = cluster.up["a"].node
        request = BootstrapRequest(PEER_VERSION, 5, "x", "127.0.0.1:9", [])
        response = await send_first_frame(
            cluster.addresses["a"], BOOTSTRAP, peer_frames.encode(request)
        )
        hello = PeerHello(
            PEER_VERSION, node.cluster, int(node.cluster, 16), 5, "x", 1, "", Build("test", NEWEST)
        )
        welcome = await send_first_frame(
            cluster.addresses["a"], PEER_HELLO, peer_frames.encode(hello)
        )

        if is_secured:
            for kind, body in (response, welcome):
                assert kind == wire.FAULT
                assert "--secret-file" in wire.decode_fault(body).message
        else:
            assert (response[0], welcome[0]) == (BOOTSTRAP_RESPONSE, PEER_WELCOME)
        await cluster.register("b", "after")


async def test_node_with_a_lost_disk_rejoins_with_the_secret(
    tmp_path: Path, secret_file: str
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(secret_file=secret_file)
        await cluster.register("a", "before")
        await cluster.stop("c")
        (tmp_path / "c").rename(tmp_path / "lost")

        await cluster.launch("c", secret_file=secret_file)

        await cluster.wait_for_voters("abc")
        await cluster.assert_has("c", "before")


async def test_secret_does_not_allow_impersonating_a_member(
    tmp_path: Path, secret_file: str
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(secret_file=secret_file)
        keys = NodeKeys("", "c")
        keys.use(read_cluster_secret(secret_file))
        node = cluster.up["a"].node
        nid = next(
            member.nid for member in (await cluster.request("status")).members if member.name == "c"
        )

        hello = PeerHello(
            PEER_VERSION,
            node.cluster,
            int(node.cluster, 16),
            nid,
            "c",
            1,
            "",
            Build("test", NEWEST),
        )
        kind, body = await send_first_frame(
            cluster.addresses["a"],
            PEER_HELLO,
            peer_frames.encode(hello),
            keys.tls.dial_arguments["ssl"],
        )

        assert kind == wire.FAULT
        assert "does not match the key of node" in wire.decode_fault(body).message
        await cluster.register("b", "after")


async def test_client_with_a_fingerprint_fails_over(tmp_path: Path, secret_file: str) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(secret_file=secret_file)
        fingerprint = cluster.up["a"].node.fingerprint
        address = f"{cluster.addresses['a']}#{fingerprint}"
        async with (
            waypost.connect(address, cache_dir=None) as registry,
            registry.register("web", port=8000),
        ):
            await cluster.stop("a")

            response = await registry.resolve("web", consistency="linearizable")

            assert [each.port for each in response.instances] == [8000]


async def test_blocking_client_connects_with_a_fingerprint(
    tmp_path: Path, secret_file: str
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(secret_file=secret_file)

        def use() -> int:
            address = f"{cluster.addresses['b']}#{cluster.up['b'].node.fingerprint}"
            with waypost.connect(address, cache_dir=None) as registry:
                return len(registry.services().services)

        assert await asyncio.to_thread(use) == 0
