"""Security requirements and startup hints for a node that other machines can reach.

Such a node requires authentication from peers and clients, unless it is started with
``--insecure``. So does a new node on loopback that is given a cluster secret, and any node with
``--secured``. The startup hints contain invites, which are secret, so they are printed only to a
terminal and never to a log.
"""

import shlex
from typing import Any, Final

import click

from waypost._base.net.ip import is_loopback
from waypost._base.net.operator_socket import HAS_OPERATOR_SOCKET
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    connection_text,
    parse_connection_string,
)
from waypost._base.protocol.access.credentials import INVITE_PREFIX
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.native.commands import Command, PutInvite
from waypost._server.app import Server
from waypost._server.cluster.data_directory import member_identity
from waypost._server.config import NATIVE_PORT
from waypost._server.features.access.identities import INVITE_MS
from waypost._server.pki.cluster_secret import generate_invite
from waypost._server.pki.node_keys import secret_path
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.writer import write_for
from waypost.errors import WaypostError

_INSECURE_EFFECT: Final = "to let any client read and change everything"


def read_join(text: str | None) -> tuple[tuple[str, ...], ConnectionString | None]:
    """Parse ``--join`` into the seed addresses and an optional invite."""
    if not text:
        return (), None
    target = parse_connection_string(text)
    is_invite = target.token.startswith(INVITE_PREFIX) and target.fingerprint
    if target.token and not is_invite:
        raise click.UsageError(
            "--join expects node addresses or the complete invite printed by 'waypost cluster "
            "invite'."
        )

    seeds = tuple(map(str, target.addresses))
    invite = target if target.token else None
    return seeds, invite


def must_be_secured(options: dict[str, Any], host: str, *, is_invited: bool) -> bool:
    """Return True if this node must require authentication.

    Raise ``click.UsageError`` if authentication is required but cannot be enabled with the given
    options.
    """
    data_dir = options["data_dir"]
    if options["insecure"]:
        return False

    is_private = is_loopback(host) and not options["secured"]
    if is_private:
        # On loopback, only a new registry that is given a secret is secured. An existing registry
        # keeps its mode, because its clients may not have tokens yet.
        is_given_secret = bool(data_dir and options["secret_file"])
        return is_given_secret and member_identity(data_dir) is None

    identity = member_identity(data_dir)
    has_stored_secret = data_dir and secret_path(data_dir).exists()
    if has_stored_secret or (identity and identity.fingerprint):
        return True

    _require_way_to_secure(options, host, has_registry=identity is not None, is_invited=is_invited)
    return True


def _require_way_to_secure(
    options: dict[str, Any], host: str, *, has_registry: bool, is_invited: bool
) -> None:
    """Raise ``click.UsageError`` unless a node without a stored secret can get or create one."""
    data_dir = options["data_dir"]
    if has_registry and options["secured"]:
        raise click.UsageError(
            f"The registry in {data_dir} does not require authentication. Start the node with its "
            "previous options and run 'waypost secure' first."
        )
    if has_registry:
        raise click.UsageError(
            f"The registry in {data_dir} does not require authentication, but {host} is reachable "
            "from other machines. Start the node with its previous options and run 'waypost "
            f"secure' first, or add --insecure {_INSECURE_EFFECT}."
        )

    if options["secret_file"] or is_invited:
        return
    if not data_dir:
        needs = "--secret-file FILE" if options["etcd"] else "--data-dir DIR"
        raise click.UsageError(
            f"{host} is reachable from other machines, so the registry needs a persistent cluster "
            f"secret. Add {needs}, or add --insecure {_INSECURE_EFFECT}."
        )
    if options["members"]:
        raise click.UsageError(
            "The nodes in --cluster need a shared secret to authenticate each other. Create one "
            "with 'waypost cluster secret --output FILE' and add --secret-file FILE on every "
            f"node, or add --insecure {_INSECURE_EFFECT}."
        )
    if options["seeds"]:
        raise click.UsageError(
            "A node needs the cluster secret to join. Pass an invite from 'waypost cluster "
            "invite' to --join, or add --secret-file FILE. If the cluster is open, add "
            "--insecure."
        )


async def access_hints(server: Server, data_dir: str) -> str:
    """Return example commands for adding services and nodes to a secured registry."""
    node = server.node
    native = server.native_address
    data_dir_option = f" --data-dir {shlex.quote(data_dir)}"

    # Choose the options with which 'waypost allow' reaches this node as its operator.
    has_operator_socket = data_dir and HAS_OPERATOR_SOCKET
    if has_operator_socket and native.endswith(f":{NATIVE_PORT}"):
        login_options = ""
    elif has_operator_socket:
        login_options = data_dir_option
    else:
        secret_file = secret_path(data_dir) if data_dir else "FILE"
        login_options = f" --server {native} --secret-file {secret_file}"

    lines = [
        "Clients need a token. If your service 'orders' calls 'prices', run on this machine:",
        f"  waypost allow orders --calls prices{login_options}",
    ]

    if invites := await _invites(node):
        lines += [
            "",
            (
                "To tolerate a machine failure, run these commands on two other machines within "
                "an hour:"
            ),
        ]
        names = [name for name in "bcd" if name != node.name]
        lines += [
            f"  waypost serve --name {name}{data_dir_option} --host NODE_ADDRESS --join '{invite}'"
            for name, invite in zip(names, invites, strict=False)
        ]
    return "\n".join(lines) + "\n"


async def _invites(node: Node) -> list[str]:
    """Create two invites, so that two more nodes can join this single-node cluster.

    Return an empty list if the cluster already has other members or cannot be joined.
    """
    is_alone = node.engine.status.members == (node.name,)
    if not (is_alone and node.settings.data_dir and node.fingerprint and node.settings.address):
        return []

    invites = [generate_invite(), generate_invite()]
    commands: list[Command] = [PutInvite(sha256_of(invite), "", INVITE_MS) for invite in invites]
    try:
        await write_for(node, OperatorPrincipal(node.writes, protocol="terminal"), commands)
    except WaypostError:  # The disk may be full. The node starts without invites.
        return []

    return [
        connection_text(invite, [node.settings.address], node.fingerprint) for invite in invites
    ]
