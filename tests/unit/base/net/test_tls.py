"""The TLS transport between two of Waypost's proxies."""

import asyncio

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.mutual_tls import forged
from tests.support.waiting import wait_until
from waypost._base.net.connection import Connections
from waypost._base.net.tls import TCP_TRANSPORT, TlsTransport, mutual_context
from waypost._base.net.tunnel import TunnelEnd
from waypost._base.protocol.access import certificates
from waypost._base.protocol.access.mutual_tls import PROXIED, server_name_of

pytestmark = pytest.mark.slow


def transport(server_name: str | None) -> TlsTransport:
    signer = certificates.services_key(bytes(32))
    roots = certificates.registry_certificate(signer).public_bytes(Encoding.PEM)
    key, chain = forged(signer, "db", "1", serves="db")
    context = mutual_context(key, chain, roots, [PROXIED], server_name is None)
    return TlsTransport(context, server_name, is_mutual=True)


@pytest.mark.parametrize("is_half_closed", [False, True])
@pytest.mark.parametrize("is_truncated", [False, True])
async def test_end_without_close_notify_is_an_error(
    is_half_closed: bool, is_truncated: bool
) -> None:
    loop, server, client = (
        asyncio.get_running_loop(),
        transport(None),
        transport(server_name_of("db")),
    )
    async with await loop.create_server(lambda: server, "127.0.0.1", 0) as listener:
        await loop.create_connection(lambda: client, *listener.sockets[0].getsockname())
        await client.handshake
        client.start(caller := TunnelEnd(Connections()))
        await server.handshake
        server.start(program := TunnelEnd(Connections()))
        if is_half_closed:
            caller.write_eof()
            await wait_until(lambda: program.has_eof)

        (server.get_extra_info(TCP_TRANSPORT) if is_truncated else server).close()

        await wait_until(lambda: caller.is_lost)
        assert caller.is_broken == is_truncated
