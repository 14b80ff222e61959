"""The ``waypost doctor`` command, which checks a machine and the health of a cluster."""

import asyncio
import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import click

from waypost._cli import exits, output
from waypost._cli.bundle import write_bundle
from waypost._cli.doctor.findings import Finding
from waypost._cli.doctor.machine import check_clock, check_data, check_disk, check_files
from waypost._cli.doctor.members import check_members, parse_members
from waypost._cli.options import SERVER_DEFAULT, json_option, secret_file_option, with_secret
from waypost._cli.secret_output import require_writable
from waypost._client.settings.extras import require_server
from waypost._connection_files import ADDRESS_VARIABLE
from waypost._net.operator_socket import (
    find_operator_connection_string,
    operator_connection_string,
)
from waypost._protocol.access.addresses import Address
from waypost._protocol.access.connection_string import ConnectionString, parse_connection_string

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
@json_option
def doctor(
    data_dir: Path | None,
    members: str | None,
    secret_file: str | None,
    bundle: Path | None,
) -> int:
    """Check this machine, a data directory and a cluster, and suggest fixes for any problems.

    \b
    Exit codes: 0 no serious problems, 5 at least one check is rated 'bad'.
    """
    if data_dir is not None:
        require_server()

    members, registry = _target(members, data_dir, secret_file)

    if bundle is not None:
        write_bundle(bundle, parse_members(members or SERVER_DEFAULT).values(), registry)
        return exits.OK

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
    """The cluster to check."""

    members: str | None
    """The nodes to query, in the format of ``--cluster``, or None if no node is known."""
    registry: ConnectionString | None
    """The connection string that supplies the credentials, if there is one."""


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
    """Print the findings, and return the exit code."""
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
