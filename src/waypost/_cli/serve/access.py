"""Who may use a registry that other machines can reach: what ``serve`` requires, and prints for it.

Such a registry is secured, unless ``--insecure`` opens it when it is new: its nodes prove who they
are, and everybody else needs a token.  What is printed for others contains secrets, so it goes to a
terminal alone, never into a journal.
"""

import shlex
from typing import Any

import click

from waypost._protocol.commands import Command, PutInvite
from waypost._protocol.connection_string import (
    ConnectionString,
    connection_text,
    parse_connection_string,
)
from waypost._protocol.identities import INVITE_PREFIX, sha256_of
from waypost._protocol.ip import is_loopback
from waypost._server.app import Server
from waypost._server.cluster.directory_identity import has_cluster
from waypost._server.config import NATIVE_PORT
from waypost._server.pki.cluster_secret import generate_invite
from waypost._server.pki.node_keys import secret_path
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.identities import INVITE_MS
from waypost._server.registry.operations.services import write_for
from waypost.errors import WaypostError


def read_join(text: str | None) -> tuple[tuple[str, ...], ConnectionString | None]:
    """The addresses in ``--join``, and its invite if it has one."""
    if not text:
        return (), None
    found = parse_connection_string(text)
    if found.token and not (found.token.startswith(INVITE_PREFIX) and found.fingerprint):
        raise click.UsageError(
            "--join takes addresses, or all that 'waypost cluster invite' printed"
        )
    return tuple(map(str, found.addresses)), found if found.token else None


def must_be_secured(options: dict[str, Any], host: str, *, is_invited: bool) -> bool:
    """Whether this node may serve only a secured registry; raises ``UsageError`` if it cannot."""
    if options["insecure"] or is_loopback(host):
        return False
    data_dir = options["data_dir"]
    if data_dir and secret_path(data_dir).exists():
        return True
    if data_dir and has_cluster(data_dir):
        raise click.UsageError(
            f"{data_dir} has a registry that is open to everybody, and other machines reach {host}:"
            f" add --insecure {_AND_SO}; or start it as before, and run 'waypost secure' first"
        )
    if options["secret_file"] or is_invited:
        return True
    if not data_dir:
        needs = "--secret-file FILE" if options["etcd"] else "--data-dir DIR"
        raise click.UsageError(
            f"other machines reach {host}, and a secured registry has to keep its secret: add "
            f"{needs}, or --insecure {_AND_SO}"
        )
    if options["members"]:
        raise click.UsageError(
            "the machines of --cluster prove who they are by a secret: add --secret-file FILE, the "
            f"same that 'waypost cluster secret > FILE' has made, or --insecure {_AND_SO}"
        )
    if options["seeds"]:
        raise click.UsageError(
            "a node needs the cluster's secret to join it: give --join what 'waypost cluster "
            "invite' prints, or add --secret-file FILE, or --insecure if that cluster is open"
        )
    return True


_AND_SO = "to let everybody who reaches it read and change everything"


async def connection_strings_for_others(server: Server, data_dir: str) -> str:
    """What to type next, so that services and further nodes can use a secured registry."""
    node, native = server.node, server.native_address
    where = f" --data-dir {shlex.quote(data_dir)}"
    if not data_dir:
        way = f" --server {native} --secret-file FILE"
    else:
        way = "" if native.endswith(f":{NATIVE_PORT}") else where
    lines = [
        "It asks everybody for a token.  To let a service in, on this machine:",
        f"  waypost allow orders{way}",
    ]
    if invites := await _invites(node):
        lines += ["", "To survive the loss of a machine, within an hour on two others:"]
        names = [name for name in "bcd" if name != node.name]
        lines += [
            f"  waypost serve --name {name}{where} --host ITS_ADDRESS --join '{invite}'"
            for name, invite in zip(names, invites, strict=False)
        ]
    return "\n".join(lines) + "\n"


async def _invites(node: Node) -> list[str]:
    """Two invites, if the node is alone and others can join it."""
    is_alone = node.engine.status.members == (node.name,)
    if not (is_alone and node.peers is not None and node.fingerprint and node.settings.address):
        return []
    invites = [generate_invite(), generate_invite()]
    commands: list[Command] = [PutInvite(sha256_of(each), "", INVITE_MS) for each in invites]
    try:
        await write_for(node, OperatorPrincipal(node, protocol="terminal"), commands)
    except WaypostError:  # its disk may be full, which is no reason to serve nobody
        return []
    return [connection_text(each, [node.settings.address], node.fingerprint) for each in invites]
