"""Write the file of ``waypost doctor --bundle``.

The file has one part for each node. The command connects to each node itself, so it needs neither a
quorum nor working links between the nodes. ``_server.features.diagnostics.bundle`` decides which
data a part contains.
"""

import asyncio
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._cli import output
from waypost._client.admin import CONNECT_S
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._os.terminal import sentence, warn
from waypost._protocol.access.addresses import Address, parse_addresses
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.exact_version import exact_version
from waypost._protocol.native import wire
from waypost._server.pki.private_files import replace_private
from waypost.errors import Denied, TimedOut, Unauthenticated, WaypostError

RESPONSE_S: Final = 15.0
"""The timeout for a node's part. It is long, because an overloaded node is of most interest."""


def write_bundle(file: Path, seeds: Iterable[Address], registry: ConnectionString | None) -> None:
    """Write the parts of the nodes at ``seeds`` and of all members that those nodes know."""
    nodes, failures = asyncio.run(_collect(seeds, registry))
    for name, error in failures.items():
        if not nodes and isinstance(error, Denied | Unauthenticated):
            raise error
        warn(f"The bundle lacks the node {name}. {sentence(error.message)}")

    missing = {name: error.code for name, error in failures.items()}
    bundle = {
        "created": datetime.now(UTC),
        "command": {"version": exact_version(), "python": sys.version, "system": sys.platform},
        "missing": missing,
        "nodes": nodes,
    }

    replace_private(file, msgspec.json.format(msgspec.json.encode(bundle)) + b"\n")
    output.print_result(
        {"file": str(file), "nodes": list(nodes), "missing": missing},
        f"Wrote {file} with {len(nodes)} of {len(nodes) + len(missing)} nodes.",
    )


async def _collect(
    seeds: Iterable[Address], registry: ConnectionString | None
) -> tuple[dict[str, Any], dict[str, WaypostError]]:
    """Return the parts and the errors, by the node's name or else by its address."""
    nodes: dict[str, Any] = {}
    errors: dict[Address, WaypostError] = {}

    async def add(address: Address) -> None:
        try:
            part = await _fetch(address, registry)
        except WaypostError as error:
            errors[address] = error
        else:
            nodes[part["status"]["node"]] = part

    await asyncio.gather(*map(add, seeds))

    # The seeds know the other members. Ask those too, except at addresses that have already failed.
    member_names: dict[Address, str] = {}
    for part in nodes.values():
        for member in part["members"]:
            if member["address"] and member["name"] not in nodes:
                address = parse_addresses(member["address"])[0]
                member_names[address] = member["name"]
    await asyncio.gather(*map(add, member_names.keys() - errors.keys()))

    errors_by_name = {
        member_names.get(address, str(address)): error for address, error in errors.items()
    }
    return nodes, errors_by_name


async def _fetch(address: Address, registry: ConnectionString | None) -> Any:
    connection = await open_connection(address, CONNECT_S, ClientOrigin(registry))
    try:
        async with asyncio.timeout(RESPONSE_S):
            body = await connection.request(wire.INSPECT, wire.encode(wire.Inspect("bundle")))
    except TimeoutError:
        raise TimedOut(f"It did not respond within {RESPONSE_S:g} s. Check its log.") from None
    finally:
        connection.abort("request completed")

    return msgspec.json.decode(wire.decode_bytes(body))
