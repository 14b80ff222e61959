"""Opens the transport to a node, using TLS 1.3 if the connection string has a fingerprint.

A client with a fingerprint only communicates with nodes of that registry. It never falls back to
plaintext, regardless of the server's response. Without a fingerprint, a connection that will carry
a token is opened only to loopback.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

from waypost._base.installation import RestartNeededError
from waypost._base.net.host_names import address_family, connect_to_any
from waypost._base.net.ip import is_loopback
from waypost._base.net.tls import KEY_EXCHANGE, TlsTransport
from waypost._base.protocol.access.credentials import OPERATOR_TOKEN
from waypost.errors import Unavailable

_NEEDS_FINGERPRINT: Final = (
    "The connection string has no fingerprint, so a token would travel to another machine in "
    "plaintext. Append the '#FINGERPRINT' with which every connection string from 'waypost allow' "
    "ends. If the registry is open and prints none, remove the token, or run 'waypost secure'."
)


class WrongRegistry(Unavailable):
    """The node's certificate does not match the fingerprint of the connection string."""


class SlowHandshake(Unavailable):
    """The node accepted a TLS connection, but is too busy for the handshake, or hangs."""


async def connect_to_node(
    protocol: asyncio.Protocol,
    addresses: Sequence[str],
    port: int,
    fingerprint: str = "",
    on_handshake: Callable[[], None] = lambda: None,
    *,
    has_token: bool = False,
) -> None:
    """Connect to a node's IP address, and verify its certificate if a fingerprint is given.

    ``on_handshake`` is called when the node has accepted the connection and TLS begins.
    ``has_token`` is True if the connection will carry a token, and ``is_own_operator`` is not.

    Raises:
        OSError: The connection failed.
        Unavailable: TLS or the verification failed, or a token would leave the machine without TLS.
    """
    if not fingerprint:
        if has_token:
            # Judge the resolved addresses, because any host name may lead to another machine.
            addresses = list(filter(is_loopback, addresses))
            if not addresses:
                raise Unavailable(_NEEDS_FINGERPRINT)
        await connect_to_any(protocol, addresses, port)
        return

    # Import this module lazily, because a client without TLS does not need cryptography.
    try:
        from waypost._base.protocol.access.verify_node import check_node
    except RestartNeededError as error:
        raise Unavailable(str(error)) from error
    except ImportError as error:
        raise Unavailable(
            f"Cannot verify the node's certificate ({error}). Reinstall the cryptography package."
        ) from error

    tls = TlsTransport(_context(), fingerprint)  # Send the expected fingerprint through SNI.
    try:
        tcp = await connect_to_any(tls, addresses, port)
    except BaseException:
        tls.handshake.cancel()
        raise

    try:
        on_handshake()
        check_node(await tls.handshake, fingerprint)
        tls.start(protocol)
    except (ssl.SSLError, ConnectionResetError) as error:
        why = getattr(error, "reason", "") or str(error) or "connection closed"
        raise Unavailable(
            f"The connection string has a fingerprint, but the TLS handshake failed ({why}). "
            "Check that the address belongs to this registry and that the node has a cluster "
            "secret."
        ) from error
    except Unavailable as error:  # ``check_node`` has rejected the certificate.
        tcp.abort()
        raise WrongRegistry(error.message) from None
    except BaseException:
        tcp.abort()
        raise


def is_own_operator(token: str, addresses: Sequence[str]) -> bool:
    """Return True for an operator token that goes to a node at this machine's own address.

    The Unix socket of an open node names that address, and no fingerprint. Loopback is no
    substitute, because another node may have the port there.
    """
    return bool(OPERATOR_TOKEN.fullmatch(token)) and all(map(_is_own_address, addresses))


def _is_own_address(address: str) -> bool:
    """Return True if the route to an IP address starts at that address. No packet is sent."""
    try:
        with socket.socket(address_family(address), socket.SOCK_DGRAM) as probe:
            probe.connect((address, 1))
            return bool(probe.getsockname()[0] == probe.getpeername()[0])
    except OSError:
        return False


@cache
def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Require TLS 1.3, in which the server always proves possession of its private key.
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Skip the standard verification, because check_node verifies the certificate afterward.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ecdh_curve(KEY_EXCHANGE)
    return context
