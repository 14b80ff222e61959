"""The ``waypost xds-bootstrap`` command, which prints the xDS bootstrap file for a gRPC client.

Where possible, multiple nodes are combined into one ``ipv4:`` or ``ipv6:`` target. Every gRPC
implementation fails over between the addresses of a target, but only some use more than the first
entry of the server list.

Sources: gRFC A27 (bootstrap), gRFC A71 (fallback), and "ipv4" and "ipv6" in gRPC Name Resolution.
"""

import asyncio
import ipaddress
import json
import os
import socket
from pathlib import Path
from typing import Any, Final

import click

from waypost._cli.options import SERVER_DEFAULT, is_given
from waypost._client.admin import read_certificate
from waypost._protocol.certificates import generate_key, key_pem, signing_request
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.host_port import join_host_port, parse_host_port
from waypost._protocol.identities import sha256_of
from waypost._server.pki.private_files import replace_private

XDS_PORT: Final = 8502
XDS_TLS_PORT: Final = 8503


@click.command("xds-bootstrap")
@click.option(
    "--server",
    "servers",
    default=f"127.0.0.1:{XDS_PORT}",
    show_default=True,
    metavar="HOST:PORT",
    help="The xDS address of a node (see 'serve --xds-port'). Separate multiple nodes with commas.",
)
@click.option("--zone", default="", help="The zone that the client runs in.")
@click.option(
    "--id", "client_id", default="", help="The client's name in logs. [default: the host name]"
)
@click.option(
    "--tls",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="For a secured registry, write a client certificate for the token in $WAYPOST to "
    "this directory. Without --server, the client connects to the nodes in $WAYPOST on "
    f"port {XDS_TLS_PORT}.",
)
def xds_bootstrap(servers: str, zone: str, client_id: str, folder: Path | None) -> int:
    """Print the xDS bootstrap file for a gRPC client.

    \b
        waypost xds-bootstrap > bootstrap.json
        GRPC_XDS_BOOTSTRAP=bootstrap.json python client.py    # connects to xds:///orders
    """
    files = None
    if folder is not None:
        connection_string = os.environ.get("WAYPOST") or SERVER_DEFAULT
        files = asyncio.run(write_certificate(connection_string, folder))
        if not is_given("servers"):
            nodes = parse_connection_string(connection_string).addresses
            servers = ",".join(join_host_port(node.host, XDS_TLS_PORT) for node in nodes)
    print(json.dumps(bootstrap_of(servers, zone, client_id, files), indent=2))
    return 0


async def write_certificate(connection_string: str, folder: Path) -> dict[str, str]:
    """Generate a key, get a certificate for it from the registry, and write the PEM files.

    Return the file paths, keyed by their names in the bootstrap file (gRFC A65).
    """
    key = generate_key()
    request = signing_request(key, sha256_of(parse_connection_string(connection_string).token))
    contents = {
        "certificate": await read_certificate(connection_string, request),
        "ca_certificate": await read_certificate(connection_string),
        "private_key": key_pem(key),
    }
    for name, content in contents.items():
        replace_private(folder / f"{name}.pem", content)
    return {f"{name}_file": str((folder / f"{name}.pem").absolute()) for name in contents}


def bootstrap_of(
    servers: str, zone: str = "", client_id: str = "", tls: dict[str, str] | None = None
) -> dict[str, Any]:
    """Build the bootstrap configuration for ``servers``, given as ``HOST:PORT[,HOST:PORT]``."""
    addresses = [_address(one.strip()) for one in servers.split(",")]
    # With TLS, list each node as a separate target. gRPC verifies the server's certificate against
    # the target name, which would fail for a target that combines several addresses.
    groups = [[each] for each in addresses] if tls else [addresses]
    return {
        "xds_servers": [
            {
                "server_uri": uri,
                "channel_creds": [{"type": "tls", "config": tls} if tls else {"type": "insecure"}],
                "server_features": ["xds_v3"],
            }
            for group in groups
            for uri in _targets(group)
        ],
        "node": {
            "id": client_id or socket.gethostname(),
            # grpc-js requires all three fields, even if they are empty.
            "locality": {"region": "", "zone": zone, "sub_zone": ""},
        },
    }


def _address(text: str) -> tuple[str, int]:
    try:
        return parse_host_port(text, XDS_PORT)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a valid address. Use HOST:PORT, as in 10.0.0.1:{XDS_PORT}.",
            param_hint="--server",
        ) from None


def _targets(addresses: list[tuple[str, int]]) -> list[str]:
    """Format addresses as gRPC targets.

    If all addresses are IPv4, or all are IPv6, they are combined into a single target.
    """
    versions = {_version(host) for host, _ in addresses}
    shown = [join_host_port(host, port) for host, port in addresses]
    if len(shown) == 1 or len(versions) > 1 or 0 in versions:
        return shown
    return [f"ipv{versions.pop()}:{','.join(shown)}"]


def _version(host: str) -> int:
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return 0
