"""For operators: ask a node about members and identities, change them, or fetch a backup.

Knows nothing of sessions, watches and retries: who operates a cluster says which node he asks.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from waypost._client.connection import ClientOrigin, Connection, open_connection
from waypost._protocol import wire
from waypost._protocol.addresses import Address
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.ip import is_loopback
from waypost.errors import Invalid, TimedOut, Unauthenticated, Unavailable

CONNECT_S: Final = 3.0
CHANGE_S: Final = 30.0
"""How long a change of members may take."""


async def request_cluster(server: str, request: wire.ClusterRequest) -> wire.ClusterState:
    """Ask the first of the nodes named by ``server`` that can be reached."""
    body = await _request(server, wire.CLUSTER, request, see="waypost cluster status")
    return wire.decode_cluster_state(body)


async def request_access(server: str, request: wire.AccessRequest) -> wire.AccessState:
    """Ask the first node that can be reached who may do what, or change it."""
    return wire.decode_access_state(
        await _request(server, wire.ACCESS, request, see="waypost allow --list")
    )


async def read_certificate(server: str, signing_request: bytes = b"") -> bytes:
    """The certificate of the registry, as PEM; empty if its nodes have no secret.

    With a signing request, it is one for that key instead, which stands for the client's token.
    Raises ``Invalid`` if somebody on the way could give another one.
    """
    registry = parse_connection_string(server)
    if not registry.fingerprint and not all(is_loopback(each.host) for each in registry.addresses):
        raise Invalid(
            "fingerprint: without it, anybody on the way could hand out a certificate of his own: "
            "give the whole line that 'waypost allow' printed, or ask on a node's own machine",
            field="fingerprint",
        )
    connection = await _reach(server)
    try:
        async with asyncio.timeout(CONNECT_S):
            body = signing_request and wire.encode(signing_request)
            found = wire.decode_bytes(await connection.request(wire.CERTIFICATE, body))
    except TimeoutError:
        raise Unavailable(f"no answer within {CONNECT_S:g} s: try another node") from None
    finally:
        connection.abort("it has answered")
    return found


async def read_status(server: str) -> tuple[wire.NodeStatus, Address]:
    """How the first node is that can be reached, and where it is."""
    connection = await _reach(server)
    try:
        return wire.decode_status(await connection.request(wire.STATUS)), connection.address
    finally:
        connection.abort("it has answered")


async def read_backup(server: str, consistency: wire.Consistency) -> AsyncIterator[bytes]:
    """The file of a snapshot, piece by piece, from the first node that can be reached."""
    connection = await _reach(server)
    try:
        what: str = consistency
        while chunk := wire.decode_bytes(await connection.request(wire.BACKUP, wire.encode(what))):
            yield chunk
            what = ""
    finally:
        connection.abort("it has answered")


async def read_audit(server: str, ago_ms: int, kind: int = wire.AUDIT) -> AsyncIterator[bytes]:
    """Whole lines of the audit trail of the first node that can be reached, since so long ago."""
    connection = await _reach(server)
    try:
        while chunk := wire.decode_bytes(await connection.request(kind, wire.encode(ago_ms))):
            yield chunk
            ago_ms = -1
    finally:
        connection.abort("it has answered")


async def _request(server: str, kind: int, request: object, *, see: str) -> bytes:
    """Return the answer; ``see`` is the command that shows a change."""
    connection = await _reach(server)
    try:
        async with asyncio.timeout(CHANGE_S):
            return await connection.request(kind, wire.encode(request))
    except TimeoutError:
        raise TimedOut(
            f"no answer within {CHANGE_S:g} s, and the change may still be made: see '{see}'"
        ) from None
    finally:
        connection.abort("it has answered")


async def _reach(server: str) -> Connection:
    failures: list[str] = []
    registry = parse_connection_string(server)
    for address in registry.addresses:
        try:
            return await open_connection(address, CONNECT_S, ClientOrigin(registry))
        except Unauthenticated:
            raise
        except Unavailable as error:
            failures.append(f"{address}: {error}")
    raise Unavailable("no node could be reached (" + "; ".join(failures) + ")")
