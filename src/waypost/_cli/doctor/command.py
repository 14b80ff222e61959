"""The options and the report of ``waypost doctor``, and the file of ``--bundle``.

The bundle has one part for each node. The command connects to each node itself, so it needs neither
a quorum nor working links between the nodes. ``_server.features.diagnostics.bundle`` decides which
data a part contains.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import msgspec

from waypost._base.connection_files import ADDRESS_VARIABLE
from waypost._base.net.operator_socket import (
    find_operator_connection_string,
    operator_connection_string,
)
from waypost._base.os.terminal import sentence, warn
from waypost._base.protocol.access.addresses import Address, parse_addresses
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    parse_connection_string,
)
from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.diagnostics import NotifyTest
from waypost._cli import exits, output
from waypost._cli.doctor.findings import Finding
from waypost._cli.doctor.machine import check_clock, check_data, check_disk, check_files
from waypost._cli.doctor.members import check_members, parse_members
from waypost._cli.doctor.notifications import rate_tests
from waypost._cli.options import SERVER_DEFAULT, json_option, secret_file_option, with_secret
from waypost._cli.secret_output import require_writable
from waypost._client.admin import CHANGE_S, CONNECT_S
from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection
from waypost._client.settings.extras import require_server
from waypost._server.pki.private_files import replace_private
from waypost.errors import Denied, Invalid, TimedOut, Unauthenticated, Unavailable, WaypostError

# The timeout for fetching a node's part. It is long, because an overloaded node is of most
# interest.
_PART_S: Final = 15.0

_STYLES: Final = {"good": "green", "note": "cyan", "poor": "yellow", "bad": "red"}


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Check this existing or planned data directory and its disk.",
)
@click.option(
    "--cluster",
    "members",
    metavar="A=H:P,B=H:P | H:P",
    help="Check these cluster members and any other members that they report. A connection "
    "string is accepted too.",
)
@secret_file_option
@click.option(
    "--bundle",
    is_flag=False,
    flag_value="waypost-bundle.json",
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
    callback=require_writable,
    metavar="[FILE]",
    help="Instead of checking, write the state of all nodes to FILE (waypost-bundle.json) for a "
    "bug report. The file contains no secrets. Requires an admin.",
)
@click.option(
    "--notify",
    is_flag=True,
    help="Instead of checking, make each node that has --notify-url-file send a test message. "
    "Requires an admin.",
)
@json_option
def doctor(
    data_dir: Path | None,
    members: str | None,
    secret_file: str | None,
    bundle: Path | None,
    notify: bool,
) -> int:
    """Check this machine, a data directory and a cluster, and suggest fixes for any problems.

    \b
    Exit codes: 0 no serious problems, 5 at least one check is rated 'bad'.
    """
    if data_dir is not None:
        require_server()

    members, registry = _target(members, data_dir, secret_file)

    if bundle is not None:
        _write_bundle(bundle, parse_members(members or SERVER_DEFAULT).values(), registry)
        return exits.OK

    if notify:
        addresses = parse_members(members or SERVER_DEFAULT).values()
        return _report(rate_tests(asyncio.run(_test_notifications(addresses, registry))))

    findings = [*check_clock(), check_files()]
    if data_dir is not None:
        findings += [*check_disk(data_dir), check_data(data_dir)]
    if members is not None:
        findings += asyncio.run(check_members(parse_members(members), registry))
    else:
        text = "No cluster was checked. Pass --cluster or set $WAYPOST to check one."
        findings.append(Finding("cluster", "note", text))

    return _report(findings)


class _Target(NamedTuple):
    # The nodes to query, in the format of `--cluster`, or None if no node is known.
    members: str | None

    # The connection string that supplies the credentials, if there is one.
    registry: ConnectionString | None


def _target(cluster: str | None, data_dir: Path | None, secret_file: str | None) -> _Target:
    """Choose the nodes and the credentials. ``--secret-file`` replaces any other credentials."""
    target = _target_without_secret(cluster, data_dir)
    if secret_file is None:
        return target

    members = target.members or SERVER_DEFAULT
    addresses = _address_list(parse_members(members).values())
    return _Target(members, parse_connection_string(with_secret(addresses, secret_file)))


def _target_without_secret(cluster: str | None, data_dir: Path | None) -> _Target:
    """Prefer the value of ``--cluster``, and take what it lacks from the default registry."""
    default = _default_registry(data_dir)
    if cluster is None:
        members = None if default is None else _address_list(default.addresses)
        return _Target(members, default)

    is_connection_string = "@" in cluster or "#" in cluster
    if is_connection_string:
        registry = parse_connection_string(cluster)
        return _Target(_address_list(registry.addresses), registry)
    return _Target(cluster, default)


def _address_list(addresses: Iterable[Address]) -> str:
    return ",".join(map(str, addresses))


def _report(findings: list[Finding]) -> int:
    is_bad = any(finding.state == "bad" for finding in findings)
    if output.is_for_people():
        rows = [
            (finding.check, output.styled(finding.state, _STYLES[finding.state]), finding.what)
            for finding in findings
        ]
        remedies = [f"{finding.check}: {finding.remedy}" for finding in findings if finding.remedy]
        output.print_table(("CHECK", "RATING", "RESULT"), rows, *remedies)
    else:
        output.print_json({"well": not is_bad, "findings": findings})
    return exits.NOT_AS_WANTED if is_bad else exits.OK


def _default_registry(data_dir: Path | None) -> ConnectionString | None:
    """Return the connection string from $WAYPOST, or else from the local node's operator socket."""
    with contextlib.suppress(OSError):
        connection_string = os.environ.get(ADDRESS_VARIABLE)
        if not connection_string and data_dir:
            connection_string = operator_connection_string(data_dir)
        elif not connection_string:
            connection_string = find_operator_connection_string()

        if connection_string:
            return parse_connection_string(connection_string)
    return None


async def _test_notifications(
    addresses: Iterable[Address], registry: ConnectionString | None
) -> list[NotifyTest]:
    """Ask the first reachable node, which asks all the others."""
    whys = list[str]()
    for address in addresses:
        try:
            connection = await open_connection(address, CONNECT_S, ClientOrigin(registry))
            body = await _inspect(connection, wire.Inspect("notify_test"), CHANGE_S)
        except Unavailable as error:
            whys.append(sentence(error.message))
        except Invalid:
            whys.append(f"The node at {address} is too old to send a test. Upgrade it.")
        else:
            return msgspec.json.decode(body, type=list[NotifyTest])
    raise Unavailable(" ".join(whys))


async def _inspect(connection: NodeConnection, request: wire.Inspect, timeout_s: float) -> bytes:
    """Return the JSON of a node's response, and close the connection."""
    try:
        async with asyncio.timeout(timeout_s):
            return wire.decode_bytes(await connection.request(wire.INSPECT, wire.encode(request)))
    except TimeoutError:
        raise TimedOut(f"The node did not respond within {timeout_s:g} s. Check its log.") from None
    finally:
        connection.abort("request completed")


# The bundle


def _write_bundle(file: Path, seeds: Iterable[Address], registry: ConnectionString | None) -> None:
    """Write the parts of the nodes at ``seeds`` and of all members that those nodes know."""
    nodes, failures = asyncio.run(_collect_parts(seeds, registry))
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


async def _collect_parts(
    seeds: Iterable[Address], registry: ConnectionString | None
) -> tuple[dict[str, Any], dict[str, WaypostError]]:
    """Return the parts and the errors, by the node's name or else by its address."""
    nodes: dict[str, Any] = {}
    errors: dict[Address, WaypostError] = {}

    async def add(address: Address) -> None:
        try:
            part = await _fetch_part(address, registry)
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

    by_name = {member_names.get(address, str(address)): error for address, error in errors.items()}
    return nodes, by_name


async def _fetch_part(address: Address, registry: ConnectionString | None) -> Any:
    connection = await open_connection(address, CONNECT_S, ClientOrigin(registry))
    return msgspec.json.decode(await _inspect(connection, wire.Inspect("bundle"), _PART_S))
