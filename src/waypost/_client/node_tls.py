"""Connects a client to a node, by TLS 1.3 if the node has to prove that it is the right one.

A client that knows a registry's fingerprint speaks to nobody else, and never in clear: nothing that
anybody answers makes it do so.
"""

import asyncio
import ssl
from functools import cache
from typing import Final

from waypost._protocol.addresses import Address
from waypost.errors import Unavailable

_GOODBYE_S: Final = 1.0


async def connect_to_node(
    protocol: asyncio.Protocol, address: Address, fingerprint: str = ""
) -> None:
    """Connect; with a fingerprint, only to a node that has proved to be of that registry.

    Raises ``OSError``, or ``Unavailable`` if the node has not proved it.  Then the connection is
    still open, and the caller ends it.
    """
    loop = asyncio.get_running_loop()
    if not fingerprint:
        await loop.create_connection(lambda: protocol, address.host, address.port)
        return
    # Only here: it takes longer to import than all the rest of a client.
    from waypost._protocol.verify_node import check_node

    try:
        transport, _ = await loop.create_connection(
            lambda: protocol,
            address.host,
            address.port,
            ssl=_context(),
            server_hostname=fingerprint,  # says which registry is looked for
            ssl_shutdown_timeout=_GOODBYE_S,
        )
    except (ssl.SSLError, ConnectionResetError) as error:
        why = getattr(error, "reason", "") or str(error) or "it hung up"
        raise Unavailable(
            f"no TLS began ({why}), and the fingerprint after '#' asks for it: this is no node of "
            "that registry, or it has no secret"
        ) from error
    shown = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    check_node(shown, fingerprint)


@cache
def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = (
        ssl.TLSVersion.TLSv1_3
    )  # where the other side proves that it has its key
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # ``check_node`` does it
    context.set_ecdh_curve("prime256v1")  # OpenSSL 3.0 may take five times as long with X25519
    return context
