"""The ``waypost xds-bootstrap`` command, which prints the xDS bootstrap file for a gRPC client.

The file lists servers, and the target of each is a name, an address or a list of addresses. A
client fails over between the addresses of one target. It tries the next server only while it has no
resources, so a running client stays with its first target.

Only Python and Node accept a target that lists addresses, and only Python and Go read the
certificates. The command warns about the limits of each file.

Sources: gRFC A27 (bootstrap), gRFC A71 (fallback), and "ipv4" and "ipv6" in gRPC Name Resolution.
"""

import asyncio
import ipaddress
import json
import os
import socket
import ssl
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

from waypost._base.net.host_port import join_host_port, parse_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.net.tls import verifying_context
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.certificates import generate_key, key_pem, signing_request
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import sha256_of
from waypost._cli.options import SERVER_DEFAULT, is_given
from waypost._client.admin import read_certificate
from waypost._compat.xds.nodes import NAMESPACE_PREFIX
from waypost._compat.xds.options import XDS_PORT, XDS_TLS_PORT
from waypost._server.pki.private_files import replace_private
from waypost.model import validate_namespace

# The languages whose gRPC library accepts several addresses in one target.
_WITH_LISTS: Final = ("python", "node")
# The languages whose gRPC library reads the certificates that a bootstrap file names.
_WITH_CERTIFICATES: Final = ("python", "go")
# How long a node may take to present its certificate. The check only produces a warning.
_PROBE_S: Final = 2.0

_AN_AGENT: Final = f"an agent ('waypost agent --xds-port {XDS_PORT}') without --server and --tls"
_USE_AGENT_OR_DNS_NAME: Final = f"Use {_AN_AGENT}, or pass one DNS name for all nodes as --server."

_Address = tuple[str, int]


@click.command("xds-bootstrap")
@click.option(
    "--server",
    "servers",
    default=f"127.0.0.1:{XDS_PORT}",
    show_default=True,
    metavar="HOST:PORT",
    help="The xDS address of an agent, or a DNS name for all nodes. Separate several nodes with "
    "commas.",
)
@click.option(
    "--language",
    type=click.Choice(["go", "java", "node", "python"]),
    help="Write the file for this gRPC library, and fail if it cannot work there.",
)
@click.option(
    "--namespace",
    default="",
    envvar="WAYPOST_NAMESPACE",
    metavar="NAME",
    help="The client's default namespace. [default: $WAYPOST_NAMESPACE, or else the namespace of "
    "the client's token or its agent]",
)
@click.option("--zone", default="", help="The zone that the client runs in.")
@click.option(
    "--tls",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Connect to secured nodes without an agent, and write a client certificate for the "
    "token in $WAYPOST to this directory. Without --server, the client connects to the nodes in "
    f"$WAYPOST on port {XDS_TLS_PORT}.",
)
def xds_bootstrap(
    servers: str,
    language: str | None,
    namespace: str,
    zone: str,
    folder: Path | None,
) -> int:
    """Print the xDS bootstrap file for a gRPC client.

    By default, the client uses the agent on its machine, which works in every language. The
    command warns if the client would not survive the loss of a node.

    \b
        waypost xds-bootstrap > bootstrap.json
        GRPC_XDS_BOOTSTRAP=bootstrap.json python client.py    # connects to xds:///orders
    """
    tls_files = None
    if namespace:
        namespace = validate_namespace(namespace)

    if folder is not None:
        if language not in (None, *_WITH_CERTIFICATES):
            raise click.UsageError(
                f"The gRPC library for {language} cannot use --tls. Use {_AN_AGENT}."
            )
        connection_string = os.environ.get("WAYPOST") or SERVER_DEFAULT
        tls_files = asyncio.run(write_certificate(connection_string, folder))
        namespace = namespace or parse_connection_string(connection_string).namespace
        if not is_given("servers"):
            nodes = parse_connection_string(connection_string).addresses
            servers = ",".join(join_host_port(node.host, XDS_TLS_PORT) for node in nodes)

    addresses = _addresses(servers)
    warnings = [_failover_warning(addresses, language, has_tls=tls_files is not None)]
    if tls_files is not None:
        warnings += _certificate_warnings(addresses, tls_files["ca_certificate_file"])
        if language is None:
            warnings.append(
                f"Only Go and Python can use this file. Java and Node need {_AN_AGENT}."
            )

    print(json.dumps(bootstrap_of(servers, zone, tls_files, language, namespace), indent=2))
    for warning in filter(None, warnings):
        warn(warning)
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
    servers: str,
    zone: str = "",
    tls: dict[str, str] | None = None,
    language: str | None = None,
    namespace: str = "",
) -> dict[str, Any]:
    """Build the bootstrap configuration for ``servers``, given as ``HOST:PORT[,HOST:PORT]``."""
    xds_servers = [
        {
            "server_uri": uri,
            "channel_creds": [{"type": "tls", "config": tls} if tls else {"type": "insecure"}],
            "server_features": ["xds_v3"],
        }
        for uri in _targets(_addresses(servers), language, has_tls=tls is not None)
    ]

    node: dict[str, Any] = {"id": socket.gethostname()}
    if namespace:
        node["cluster"] = NAMESPACE_PREFIX + namespace
    # grpc-js requires all three fields, even if they are empty.
    node["locality"] = {"region": "", "zone": zone, "sub_zone": ""}
    return {"xds_servers": xds_servers, "node": node}


def _addresses(servers: str) -> list[_Address]:
    return list(dict.fromkeys(_address(server.strip()) for server in servers.split(",")))


def _address(text: str) -> _Address:
    try:
        return parse_host_port(text, XDS_PORT)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a valid address. Use HOST:PORT, as in 10.0.0.1:{XDS_PORT}.",
            param_hint="--server",
        ) from None


def _targets(addresses: list[_Address], language: str | None, *, has_tls: bool) -> list[str]:
    """Format addresses as gRPC targets, and combine them if the client accepts that.

    A combined target looks like ``ipv4:10.0.0.1:PORT,10.0.0.2:PORT``.
    """
    shown = [join_host_port(host, port) for host, port in addresses]
    accepts_list = language in _WITH_LISTS
    if len(shown) == 1 or not (accepts_list and _can_combine(addresses, has_tls=has_tls)):
        return shown
    first_host, _ = addresses[0]
    return [f"ipv{_version(first_host)}:{','.join(shown)}"]


def _can_combine(addresses: list[_Address], *, has_tls: bool) -> bool:
    """Return True if several addresses can form one target, in a language that accepts lists."""
    versions = {_version(host) for host, _ in addresses}
    has_one_ip_version = versions in ({4}, {6})
    # With TLS, gRPC would compare the server's certificate with the whole list.
    return has_one_ip_version and not has_tls


def _version(host: str) -> int:
    """Return the IP version of an address, 4 or 6, or 0 for a host name."""
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return 0


def _failover_warning(addresses: list[_Address], language: str | None, *, has_tls: bool) -> str:
    """Return a warning about the limits of the client's failover, or "" for a local agent."""
    host, _ = addresses[0]
    has_others = len(addresses) > 1
    if len(_targets(addresses, language, has_tls=has_tls)) > 1:
        is_language_needed = not language and _can_combine(addresses, has_tls=has_tls)
        hint = " For Python or Node, --language also helps." if is_language_needed else ""
        return (
            "This file cannot fail over, because a running client stays with its first node. "
            f"{_USE_AGENT_OR_DNS_NAME}{hint}"
        )

    if not has_others and not has_tls and is_loopback(host):
        return ""

    if has_others or _has_several_addresses(host):
        return (
            "The client fails over if its node stops, but it needs five minutes to notice a node "
            f"that hangs. To shorten that to seconds, use {_AN_AGENT}."
        )
    return (
        f"This file cannot fail over, unless {host} is an agent or stands for several nodes where "
        f"the client runs. {_USE_AGENT_OR_DNS_NAME}"
    )


def _has_several_addresses(host: str) -> bool:
    """Return True if a name resolves to several addresses of the same IP version."""
    counts = Counter(_version(ip) for ip in _resolve(host))
    return any(count > 1 for count in counts.values())


def _resolve(host: str) -> list[str]:
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return sorted({str(address[0]) for *_, address in results})


def _certificate_warnings(addresses: list[_Address], ca_file: str) -> Iterator[str]:
    """Yield a message for each reachable node whose certificate the client would reject."""
    context = verifying_context(ca_file)
    for host, port in addresses:
        for ip in _resolve(host):
            try:
                with socket.create_connection((ip, port), _PROBE_S) as connection:
                    context.wrap_socket(connection, server_hostname=host).close()
            except ssl.SSLCertVerificationError as error:
                yield (
                    f"The client will reject the node at {join_host_port(ip, port)}. "
                    f"{error.verify_message.rstrip('.')}. Start the nodes with --public-name "
                    f"{host}, or check their --tls-cert."
                )
            except OSError:
                pass  # The client may run elsewhere or later.
