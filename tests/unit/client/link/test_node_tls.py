"""A client with a registry fingerprint never sends its token to an impostor or eavesdropper."""

import asyncio
import contextlib
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.nodes import LocalServer, server_config
from waypost._base.protocol.access import certificates
from waypost._base.protocol.access.certificates import node_certificate, registry_key
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import token_of
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.link.node_tls import SlowHandshake, connect_to_node
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.pki.operator_token import operator_token
from waypost.errors import Unavailable

TOKEN = token_of(bytes(range(32)))
SECRET = generate_cluster_secret()
REGISTRY = registry_key(SECRET.encode())
FINGERPRINT = certificates.fingerprint(REGISTRY)
KEY = ec.generate_private_key(ec.SECP256R1())
"""The attacker's key."""


class Attacker:
    """A server that impersonates a node, and records the bytes that it receives."""

    def __init__(self, responses: bytes) -> None:
        self.received = bytearray()
        self.port = 0
        self._responses = responses

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Read from one client, and send the scripted response if there is one."""
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                self.received += data
                writer.write(self._responses)
                if self._responses:
                    break
        writer.close()

    async def expect_rejection(self, why: str) -> None:
        """Connect a client, which must reject this server for the given reason."""
        with pytest.raises(Unavailable, match=why):
            await connect(self.port)


async def connect(port: int, token: str = TOKEN) -> None:
    """Connect, and use the connection once."""
    registry = parse_connection_string(f"{token}@127.0.0.1:{port}#{FINGERPRINT}")
    connection = await open_connection(registry.addresses[0], 5.0, ClientOrigin(registry))
    await connection.fence()
    connection.close()
    await connection.closed


@contextlib.asynccontextmanager
async def attacking(
    tls: ssl.SSLContext | None, *, responses: bytes = b""
) -> AsyncIterator[Attacker]:
    attacker = Attacker(responses)
    server = await asyncio.start_server(attacker.serve, "127.0.0.1", 0, ssl=tls)
    attacker.port = server.sockets[0].getsockname()[1]
    async with server:
        yield attacker


def server_context(
    directory: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey = KEY
) -> ssl.SSLContext:
    """Return the TLS context of a server with this certificate and key."""
    file = directory / "shown.pem"
    private = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    file.write_bytes(private + certificate.public_bytes(Encoding.PEM))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    return context


def from_another_registry() -> x509.Certificate:
    return node_certificate("a", KEY, ec.generate_private_key(ec.SECP256R1()))


def signed_again(key: ec.EllipticCurvePrivateKey, without_oid: str = "") -> x509.Certificate:
    """Copy a genuine node certificate, optionally without one extension, and sign the copy."""
    genuine = node_certificate("a", KEY, REGISTRY)
    builder = x509.CertificateBuilder(
        genuine.issuer,
        genuine.subject,
        KEY.public_key(),
        genuine.serial_number,
        genuine.not_valid_before_utc,
        genuine.not_valid_after_utc,
        [each for each in genuine.extensions if each.oid.dotted_string != without_oid],
    )
    return builder.sign(key, hashes.SHA256())


def self_signed() -> x509.Certificate:
    """Return a certificate that names the registry's public key but has the wrong signer."""
    return signed_again(KEY)


def signed_for_another_purpose() -> x509.Certificate:
    """Return a certificate that the registry signed but that is not a node's, as for HTTPS."""
    return signed_again(REGISTRY, certificates.REGISTRY_OF_NODE)


@pytest.mark.parametrize(
    ("certificate", "why"),
    [
        (from_another_registry, "belongs to the registry"),
        (self_signed, "not signed by the registry"),
        (signed_for_another_purpose, "not a node certificate"),
    ],
)
async def test_forged_node_certificate_is_rejected(
    tmp_path: Path, certificate: Callable[[], x509.Certificate], why: str
) -> None:
    async with attacking(server_context(tmp_path, certificate())) as attacker:
        await attacker.expect_rejection(why)
        assert not attacker.received


async def test_stolen_node_certificate_without_its_key_is_rejected(
    tmp_path: Path,
) -> None:
    node = ec.generate_private_key(ec.SECP256R1())
    stolen = node_certificate("a", node, REGISTRY)
    # A private key file also contains the public key, which OpenSSL does not verify.
    mixed = tmp_path / "mixed.pem"
    attacker_der, node_der = (
        key.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        for key in (KEY, node)
    )
    node_point = node_der[-65:]
    assert node_point[0] == 4
    der = attacker_der[:-65] + node_point
    text = ssl.DER_cert_to_PEM_cert(der).replace("CERTIFICATE", "EC PRIVATE KEY")
    mixed.write_text(text + stolen.public_bytes(Encoding.PEM).decode())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(mixed)

    async with attacking(context) as attacker:
        await attacker.expect_rejection("BAD_SIGNATURE")
        assert not attacker.received


async def test_client_never_falls_back_to_plaintext_or_tls_1_2(tmp_path: Path) -> None:
    async with attacking(None, responses=b"speak plain, please\n") as attacker:
        await attacker.expect_rejection("TLS handshake failed")
        assert TOKEN.encode() not in attacker.received
    old = server_context(tmp_path, node_certificate("a", KEY, REGISTRY))
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with attacking(old) as attacker:
        await attacker.expect_rejection("TLS handshake failed")
        assert not attacker.received


@pytest.mark.slow
async def test_eavesdropper_cannot_read_the_token_or_replay_tls(
    tmp_path: Path,
) -> None:
    (tmp_path / "secret").write_text(SECRET)
    config = NodeConfig(data_dir=str(tmp_path / "a"), secret_file=str(tmp_path / "secret"))
    received, sent = bytearray(), bytearray()

    node = LocalServer(server_config(config, http_port=None))
    await node.start()
    token = operator_token(node.node.operator_keys[0])

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = node.native_address.split(":")
        from_node, to_node = await asyncio.open_connection(host, int(port))

        async def copy_responses() -> None:
            while data := await from_node.read(1 << 16):
                sent.extend(data)
                writer.write(data)
            writer.close()

        responding = asyncio.create_task(copy_responses())
        while data := await reader.read(1 << 16):
            received.extend(data)
            to_node.write(data)
        to_node.close()
        await responding

    async def replay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.write(sent)
        received.extend(await reader.read(1 << 16))
        writer.close()

    try:
        async with await asyncio.start_server(forward, "127.0.0.1", 0) as server:
            await connect(server.sockets[0].getsockname()[1], token)
        assert received
        async with await asyncio.start_server(replay, "127.0.0.1", 0) as server:
            with pytest.raises(Unavailable):
                await connect(server.sockets[0].getsockname()[1], token)
        assert token.encode() not in received
    finally:
        await node.stop()


async def test_broken_cryptography_package_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "waypost._base.protocol.access.verify_node", None)

    with pytest.raises(Unavailable, match="Reinstall the cryptography package"):
        await connect(1)


@contextlib.asynccontextmanager
async def _tls_pair(
    directory: Path,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield a client's reader, and the writer of the node that it has connected to."""
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    tls = server_context(directory, node_certificate("a", KEY, REGISTRY))
    async with await asyncio.start_server(
        lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0, ssl=tls
    ) as server:
        reader, port = asyncio.StreamReader(limit=1 << 24), server.sockets[0].getsockname()[1]
        protocol = asyncio.StreamReaderProtocol(reader)
        await connect_to_node(protocol, ["127.0.0.1"], port, FINGERPRINT)
        cast("asyncio.Transport", vars(reader)["_transport"]).write(b"!")  # Ends the handshake.
        writer = await accepted.get()
        try:
            yield reader, writer
        finally:
            writer.transport.abort()


async def test_all_records_arrive_before_the_close(tmp_path: Path) -> None:
    data = os.urandom(1_000_001)
    async with _tls_pair(tmp_path) as (reader, writer):
        writer.write(data)
        writer.close()

        assert await reader.read() == data


async def test_forged_record_closes_the_connection(tmp_path: Path) -> None:
    async with _tls_pair(tmp_path) as (reader, writer):
        os.write(writer.get_extra_info("socket").fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))

        with pytest.raises(ssl.SSLError):
            await reader.read()


async def test_handshake_timeout_differs_from_an_unreachable_node() -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        registry = parse_connection_string(
            f"{TOKEN}@127.0.0.1:{busy.getsockname()[1]}#{FINGERPRINT}"
        )
        with pytest.raises(SlowHandshake, match=r"^no handshake response within"):
            await open_connection(registry.addresses[0], 0.1, ClientOrigin(registry))
