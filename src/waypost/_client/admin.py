"""Administrative requests for cluster membership, identities, backups and the audit log.

A request goes to the first reachable node in the connection string. There are no sessions, watches
or retries, so the operator controls which node handles it. Each request opens its own connection,
unless it is given one from ``connected``, which saves the round trips of a handshake.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

import msgspec

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import Whoami
from waypost._base.protocol.access.mutual_tls import (
    Protection,
    ProtectionRequest,
    decode_protection,
)
from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.application_requests import (
    decode_application_state,
    validate_put_application,
)
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Departure,
)
from waypost._base.protocol.native.commands import PutApplication
from waypost._base.protocol.native.configuration import (
    ConfigurationRequest,
    ConfigurationResult,
    decode_configuration_result,
)
from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection
from waypost._client.link.failover import unreachable
from waypost._client.link.remembered_members import known_addresses
from waypost.errors import Invalid, TimedOut, Unauthenticated, Unavailable

# The timeout for connecting to one node. It is generous, because admin requests are not retried.
CONNECT_S: Final = 3.0

# The timeout for a membership or access change. It exceeds the sum of the node's own timeouts,
# whose errors name the step that failed.
CHANGE_S: Final = 60.0

# A connection string, or a connection from `connected`.
type Target = str | NodeConnection


async def request_cluster(
    server: str, request: admin_wire.ClusterRequest
) -> admin_wire.ClusterState:
    """Read or change the cluster membership."""
    body = await _request(server, wire.CLUSTER, request, see="waypost cluster status")
    return admin_wire.decode_cluster_state(body)


async def request_access(
    server: Target, request: admin_wire.AccessRequest
) -> admin_wire.AccessState:
    """Read or change identities and their grants."""
    return admin_wire.decode_access_state(
        await _request(server, wire.ACCESS, request, see="waypost list identities")
    )


async def request_configuration(
    server: Target, request: ConfigurationRequest
) -> ConfigurationResult:
    """Compare, apply or export a configuration."""
    body = await _request(server, wire.CONFIGURE, request, see="waypost diff")
    return decode_configuration_result(body)


async def request_protection(server: Target, request: ProtectionRequest) -> Protection:
    """Read or change whether a service enforces mutual TLS."""
    see = f"waypost mtls {request.service}"
    return decode_protection(await _request(server, wire.PROTECTION, request, see=see))


async def read_application(server: str, source: str) -> ApplicationState:
    """Return the latest record of an application, and the machines on which it is alive."""
    body = await _request(server, wire.APPLICATION, source, see="waypost ps")
    return decode_application_state(body)


async def write_application(
    server: str, record: ApplicationRecord, after: int, departures: Sequence[Departure]
) -> None:
    """Store the record of an application. The same write can safely be repeated.

    Args:
        after: The number of the latest deploy that the caller knew when it began.
        departures: The programs that leave a machine, and lose their tokens and instances there.

    Raises:
        Invalid: The record is malformed or too large.
        Rejected: Another deploy has begun, or the registry has too many records.
        Unavailable: The registry is unreachable, or has no quorum.
    """
    command = PutApplication(record, after, tuple(departures))
    validate_put_application(command)  # A node would reject a huge frame without naming the cause.
    await _request(server, wire.APPLICATION, command, see="waypost ps")


async def read_whoami(server: str) -> Whoami:
    """Return the identity and the grants of a connection string."""
    body = await _request(server, wire.INSPECT, wire.Inspect("whoami"), see="waypost whoami")
    return msgspec.json.decode(wire.decode_bytes(body), type=Whoami)


async def read_certificate(server: str, signing_request: bytes = b"") -> bytes:
    """Return the registry's certificate as PEM, or empty bytes if it has no cluster secret.

    With a signing request, return a client certificate for that key instead. The client certificate
    authenticates as the same identity as the token.

    Raises:
        Invalid: The registry is remote and the connection string has no fingerprint, so an attacker
            could substitute another certificate.
    """
    registry = parse_connection_string(server)
    is_local = all(is_loopback(address.host) for address in registry.addresses)
    if not registry.fingerprint and not is_local:
        raise Invalid(
            "Without a fingerprint, an attacker on the network could substitute another "
            "certificate. Use the full connection string printed by 'waypost allow', or run this "
            "command on a registry node.",
            field="fingerprint",
        )

    async with connected(server) as connection:
        try:
            async with asyncio.timeout(CONNECT_S):
                body = wire.encode(signing_request) if signing_request else b""
                return wire.decode_bytes(await connection.request(wire.CERTIFICATE, body))
        except TimeoutError:
            raise Unavailable(
                f"The node did not respond within {CONNECT_S:g} s. Try another node."
            ) from None


async def read_status(server: Target) -> tuple[wire.NodeStatus, Address]:
    """Return the status and address of the first reachable node."""
    async with connected(server) as connection:
        return wire.decode_status(await connection.request(wire.STATUS)), connection.address


async def read_members(server: str) -> tuple[str, ...]:
    """Return the addresses at which clients can reach the nodes."""
    async with connected(server) as connection:
        return tuple(connection.welcome.members)


async def read_backup(server: str, consistency: wire.Consistency) -> AsyncIterator[bytes]:
    """Download a snapshot file from the first reachable node, and yield it in chunks."""
    connection = await _reach(server)
    try:
        what: str = consistency
        while chunk := wire.decode_bytes(await connection.request(wire.BACKUP, wire.encode(what))):
            yield chunk
            what = ""  # This requests the next chunk.
    finally:
        connection.abort("request completed")


async def read_audit(server: Target, ago_ms: int, kind: int = wire.AUDIT) -> AsyncIterator[bytes]:
    """Yield the last ``ago_ms`` milliseconds of a node's audit log, in chunks of whole lines.

    ``kind`` is the type of the request to send. An empty chunk marks the end of the log.
    """
    async with connected(server) as connection:
        while chunk := wire.decode_bytes(await connection.request(kind, wire.encode(ago_ms))):
            yield chunk
            ago_ms = -1  # This requests the next chunk.


async def _request(server: Target, kind: int, request: object, *, see: str) -> bytes:
    """Send a request and return the response body.

    After a timeout, the error advises the user to run the command ``see``, to check whether the
    change was applied.
    """
    async with connected(server) as connection:
        try:
            async with asyncio.timeout(CHANGE_S):
                return await connection.request(kind, wire.encode(request))
        except TimeoutError:
            raise TimedOut(
                f"The node did not respond within {CHANGE_S:g} s, but the change may still be "
                f"applied. Run '{see}' to check."
            ) from None


@asynccontextmanager
async def connected(server: Target) -> AsyncGenerator[NodeConnection]:
    """Yield a connection for several requests. The block must not hold up the event loop."""
    if isinstance(server, NodeConnection):
        yield server
        return

    connection = await _reach(server)
    try:
        yield connection
    finally:
        connection.abort("request completed")


async def _reach(server: str) -> NodeConnection:
    """Connect to the first reachable node of a connection string."""
    whys: dict[Address, str] = {}
    registry = parse_connection_string(server)
    origin = ClientOrigin(registry)
    for address in known_addresses(registry):
        is_remembered = address not in registry.addresses
        try:
            return await open_connection(address, CONNECT_S, origin, is_remembered=is_remembered)
        except Unauthenticated:
            raise
        except Unavailable as error:
            whys[address] = error.message
    raise unreachable(whys, registry.origin)
