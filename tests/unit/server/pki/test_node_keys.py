"""Tests for authentication between nodes, with and without a shared secret."""

import asyncio
import ssl
import stat
from pathlib import Path

import pytest

from waypost._server.cluster.first_secret import open_keys
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import ClusterSecret, generate_cluster_secret
from waypost._server.pki.node_keys import NodeKeys, peer_credentials
from waypost.errors import Invalid

WORDS = "correct horse battery staple correct horse battery staple"


async def keys_of(directory: Path, name: str, secret: str) -> NodeKeys:
    """Open the keys of a node that is started with this secret."""
    file = directory / "secret"
    file.write_text(secret + "\n")
    config = NodeConfig(name=name, data_dir=str(directory / name), secret_file=str(file))
    return await open_keys(config)


async def handshake(server: NodeKeys, client: ssl.SSLContext) -> tuple[bytes, bytes]:
    """Connect, and return the server's and the client's key as the other side saw them."""
    client_key: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client_key.set_result(peer_credentials(writer.transport).key)
        writer.close()

    async with await asyncio.start_server(
        accept, "127.0.0.1", 0, ssl=server.tls.server_context
    ) as listener:
        port = listener.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=client)
        server_key = peer_credentials(writer.transport).key
        try:
            await reader.read()  # In TLS 1.3, a rejection arrives after the client's handshake.
            if not client_key.done():
                raise ConnectionRefusedError
            return server_key, client_key.result()
        finally:
            writer.close()


async def test_nodes_with_the_same_secret_authenticate_each_other(
    tmp_path: Path,
) -> None:
    secret = generate_cluster_secret()
    a, b = [await keys_of(tmp_path, name, secret) for name in "ab"]

    assert a.fingerprint == b.fingerprint
    assert await handshake(a, b.tls.dial_arguments["ssl"]) == (a.key_hash, b.key_hash)
    assert a.key_hash != b.key_hash


@pytest.mark.slow
async def test_nodes_with_different_secrets_reject_each_other(tmp_path: Path) -> None:
    a, other_cluster = [await keys_of(tmp_path, name, generate_cluster_secret()) for name in "ab"]

    with pytest.raises(ssl.SSLCertVerificationError):
        await handshake(a, other_cluster.tls.dial_arguments["ssl"])
    # Only the server verifies now.
    other_cluster.tls.dial_arguments["ssl"].verify_mode = ssl.CERT_NONE
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await handshake(a, other_cluster.tls.dial_arguments["ssl"])


async def test_client_without_a_certificate_connects_without_a_key(
    tmp_path: Path,
) -> None:
    a = await keys_of(tmp_path, "a", generate_cluster_secret())
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE

    assert (await handshake(a, client))[1] == b""


async def test_key_and_secret_are_stored_in_private_files(tmp_path: Path) -> None:
    before = await keys_of(tmp_path, "a", generate_cluster_secret())

    again = NodeKeys(str(tmp_path / "a"), "a")

    assert again.key_hash == before.key_hash
    files = [*(tmp_path / "a" / "keys").iterdir()]
    assert len(files) == 2
    assert {stat.S_IMODE(file.stat().st_mode) for file in files} == {0o600}


async def test_directory_rejects_a_different_secret(tmp_path: Path) -> None:
    await keys_of(tmp_path, "a", generate_cluster_secret())

    with pytest.raises(Invalid, match=r"secret does not match --secret-file\. Restore the"):
        await keys_of(tmp_path, "a", generate_cluster_secret())
    assert NodeKeys(str(tmp_path / "b"), "b").present is None


@pytest.mark.parametrize(
    "secret",
    [
        "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
        "8b7d1c52-3f0e-4a6b-9c2d-e1f4a5b6c7d8",
    ],
)
async def test_random_user_supplied_secret_is_accepted(tmp_path: Path, secret: str) -> None:
    assert (await keys_of(tmp_path, "a", secret)).fingerprint == (
        await keys_of(tmp_path, "b", secret)
    ).fingerprint


@pytest.mark.parametrize("secret", ["", "password", WORDS, "0" * 64, "ab12"])
async def test_weak_secret_is_rejected_without_being_echoed(tmp_path: Path, secret: str) -> None:
    with pytest.raises(Invalid, match="cluster secret") as refused:
        await keys_of(tmp_path, "a", secret)
    assert not secret or secret not in str(refused.value)


async def test_incomplete_secret_is_reported_as_incomplete(tmp_path: Path) -> None:
    text = generate_cluster_secret()

    for cut in (text[:-1], text[:-8], text[:20] + "a" + text[20:], text[:-1] + "_"):
        with pytest.raises(Invalid, match="incomplete"):
            await keys_of(tmp_path, "a", cut)


@pytest.mark.slow
async def test_switch_discards_a_secret_that_is_being_staged(tmp_path: Path) -> None:
    keys = await keys_of(tmp_path, "a", generate_cluster_secret())
    new, late = (ClusterSecret(generate_cluster_secret()) for _ in range(2))
    await keys.stage(new)
    staging = asyncio.create_task(keys.stage(late))
    await asyncio.sleep(0)

    keys.use_staged(new.fingerprint)
    await staging
    await keys.close()

    for each in (keys, NodeKeys(str(tmp_path / "a"), "a")):
        assert [secret.fingerprint for secret in each.trusted] == [new.fingerprint]
