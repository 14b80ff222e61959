"""A node refuses to form a cluster with a node of an unreleased build."""

import asyncio
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.process_cluster import RawConnection
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._server.cluster import bootstrap
from waypost._server.transport import peer_frames
from waypost.errors import Invalid

# Commit be2815c5 encoded these messages.
HELLO = bytes.fromhex(
    "9a01b0636363636363636363636363636363630105a36f6c6401ab3132372e302e302e313a3900c40082a776657273"
    "696f6ea8312e302e30726331b36d61785f636c75737465725f76657273696f6e03"
)
REQUEST = bytes.fromhex("960105a36f6c64ab3132372e302e302e313a3990c2")


@pytest.mark.parametrize(
    ("kind", "body"),
    [(peer_frames.PEER_HELLO, HELLO), (peer_frames.BOOTSTRAP, REQUEST)],
    ids=["hello", "bootstrap"],
)
async def test_handshake_of_an_unreleased_build_gets_a_fault(
    tmp_path: Path, kind: int, body: bytes
) -> None:
    async with Cluster(tmp_path, "a") as cluster:
        await cluster.start()
        streams = await asyncio.open_connection(*split_host_port(cluster.address))
        connection = RawConnection(*streams)

        with pytest.raises(Invalid, match="earlier, unreleased build"):
            await connection.request(kind, 1, body)
        connection.close()


def test_response_of_an_unreleased_build_is_rejected() -> None:
    with pytest.raises(Invalid, match="earlier, unreleased build"):
        peer_frames.decode_bootstrap_response(peer_frames.encode([1, 5, "old", "c" * 16]))


async def test_joining_an_unreleased_build_logs_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def respond(*_: object) -> object:
        return peer_frames.decode_bootstrap_response(peer_frames.encode([1, 5, "old", "c" * 16]))

    monkeypatch.setattr(bootstrap, "send_request", respond)
    monkeypatch.setattr(bootstrap, "_LOG_EVERY_S", 0.01)
    async with Cluster(tmp_path, "ab") as cluster:
        starting = asyncio.create_task(cluster.start("a"))
        await wait_until(lambda: "earlier, unreleased build" in caplog.text)
        starting.cancel()
        await asyncio.wait([starting])

    assert "Waiting for b. The last request" in caplog.text
    assert "Run this release on every node" in caplog.text


def test_handshake_of_a_later_release_is_accepted() -> None:
    later = [peer_frames.PEER_VERSION + 1, 5, "new", "127.0.0.1:9", [], False, "a new field"]

    assert peer_frames.decode_bootstrap_request(peer_frames.encode(later)).name == "new"
