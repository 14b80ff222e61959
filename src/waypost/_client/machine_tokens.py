"""Obtain and check the tokens that a machine holds for its programs.

The argument ``server`` is always a connection string, which also identifies the caller.
"""

import secrets
from collections.abc import Sequence
from typing import NamedTuple

from waypost._base.protocol.access.addresses import ADDRESSES_MAX
from waypost._base.protocol.access.connection_string import connection_text, parse_connection_string
from waypost._base.protocol.access.credentials import SECRET_BYTES
from waypost._base.protocol.access.identities import sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest, AccessState
from waypost._client.admin import read_whoami, request_access
from waypost._client.link.node_search import parse_node_addresses
from waypost.errors import Invalid, TimedOut, Unauthenticated, Unavailable


async def obtain_token(server: str, identity: str, machine: str) -> str:
    """Create a token of an identity, and return the connection string with that token.

    The holder's earlier token of the identity becomes invalid at once.

    Args:
        server: The connection string of an admin, or of an identity with the grant ``deploy``.
        machine: The holder if ``server`` belongs to an admin. Any other caller is its own holder.

    Raises:
        Denied: The caller may not obtain tokens of the identity.
        Rejected: The identity does not exist, cannot have holders, or has too many.
        Unavailable: The registry is unreachable, or has no quorum.
    """
    token = token_of(secrets.token_bytes(SECRET_BYTES))
    request = AccessRequest("obtain", identity, sha256=sha256_of(token), holder=machine)
    return _connection_string(token, server, await request_access(server, request))


async def renewed(server: str, identity: str, stored: str) -> str:
    """Return a stored connection string with the current addresses and fingerprint.

    The result is "" if its token is malformed, has ended, has a deadline or belongs to another
    identity.

    Raises:
        Denied: The caller may not obtain tokens of the identity.
        Unavailable: The registry is unreachable, or has no quorum.
    """
    try:
        token = parse_connection_string(stored).token
    except Invalid, Unauthenticated:
        return ""

    request = AccessRequest("check-token", identity, sha256=sha256_of(token))
    try:
        state = await request_access(server, request)
    except TimedOut:
        raise Unavailable(
            f"The registry did not confirm the token of {identity!r} in time. Check 'waypost "
            "cluster status', and try again."
        ) from None
    return _connection_string(token, server, state) if state.outcome else ""


def with_members(server: str, members: Sequence[str]) -> str:
    """Return a connection string that also names the current members of its registry.

    A machine's own token names the nodes of the day on which it was made. Without a fingerprint,
    the string stays as it is, because nothing would prove that the members belong to its registry.
    """
    if not members:
        return server

    registry = parse_connection_string(server)
    if not (registry.token and registry.fingerprint):
        return server

    current = parse_node_addresses(members)
    # The given addresses may be the only ones that this machine can reach, so they stay first.
    addresses = list(dict.fromkeys([*registry.addresses, *current]))[:ADDRESSES_MAX]
    return connection_text(registry.token, addresses, registry.fingerprint, registry.namespace)


class DeployRights(NamedTuple):
    identity: str
    # The names in the caller's grant `deploy`, or None for an admin, who may deploy all.
    programs: tuple[str, ...] | None


async def deploy_rights(server: str) -> DeployRights:
    """Ask the registry which programs the caller may deploy.

    A client without a token counts as an admin of an open registry.
    """
    caller = await read_whoami(server)
    is_admin = caller.grants.admin or (caller.mode == "open" and not caller.identity)
    return DeployRights(caller.identity, None if is_admin else caller.grants.deploy)


def _connection_string(token: str, server: str, state: AccessState) -> str:
    addresses = state.addresses or parse_connection_string(server).addresses
    namespace = state.identities[0].grants.namespace
    return connection_text(token, addresses, state.fingerprint, namespace)
