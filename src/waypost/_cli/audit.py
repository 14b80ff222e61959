"""The ``waypost audit`` command, which reads and compares audit logs."""

import contextlib
import hashlib
import json
from collections import Counter
from typing import Any

import click

from waypost._base.os.terminal import visible_json
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    connection_text,
    parse_connection_string,
)
from waypost._base.protocol.json_views import AUDIT_GAPS
from waypost._base.protocol.native import admin_wire, wire
from waypost._cli import exits, output
from waypost._cli.client_commands import run
from waypost._cli.options import duration, json_option, server_option
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.admin import Target, connected, read_audit, request_access, request_cluster
from waypost.errors import Rejected

_REVISIONS_SHOWN = 8  # This many differing revisions fit into a row of the table.


@click.command()
@click.option(
    "--since",
    type=duration,
    default="1h",
    show_default=True,
    metavar="TIME",
    help="How far back to read, such as 30m, 24h or 7d.",
)
@click.option(
    "--seen",
    is_flag=True,
    help="Show the node's access log instead: logins, denied requests and key reads.",
)
@click.option("--compare", is_flag=True, help="Check that all nodes have the same audit log.")
@server_option
@json_option
def audit(since: float, seen: bool, compare: bool, server: str) -> int | None:
    """Show the audit log of one node.

    The audit log records every write made with a token. Once authentication is enforced, it
    records all writes. In JSON, a write that was not carried out has its error code in 'refused'.

    \b
    Exit codes: 0 success, 5 --compare found differences.
    """
    ago_ms = round(since * 1000)
    kind = wire.ACCESS_LOG if seen else wire.AUDIT
    work = _compare(ago_ms, server) if compare else _audit(ago_ms, kind, server)
    return run(work, "read the audit log", server)


async def _audit(ago_ms: int, kind: int, server: str) -> None:
    is_table = output.is_for_people()
    rows: list[tuple[str, ...]] = []
    async for chunk in read_audit(server, ago_ms, kind):
        for stored in chunk.splitlines():
            text = stored.decode()
            entry = json.loads(text)
            if is_table:
                rows += _rows_of(entry, kind)
            else:
                click.echo(visible_json(text))

    if is_table:
        last = "COUNT" if kind == wire.ACCESS_LOG else "OUTCOME"
        output.print_table(("TIME", "ACTOR", "ADDRESS", "PROTOCOL", "EVENT", "DETAILS", last), rows)


def _rows_of(entry: dict[str, Any], kind: int) -> list[tuple[str, ...]]:
    """Return one row for an entry of the access log, or one for each event of an audit entry."""
    origin = (entry["time"], entry["by"] or "registry", entry["address"], entry["protocol"])
    if kind == wire.ACCESS_LOG:
        return [(*origin, entry["what"], "; ".join(entry["about"]), str(entry["count"]))]
    return [(*origin, *_event_cells(event)) for event in entry["did"]]


def _event_cells(event: dict[str, object]) -> tuple[str, str, str]:
    own_columns = "what", "refused"
    details = [f"{name}={value}" for name, value in event.items() if name not in own_columns]
    outcome = f"refused ({event['refused']})" if "refused" in event else "done"
    return str(event["what"]), " ".join(details), outcome


async def _compare(ago_ms: int, server: str) -> int:
    """Report the revisions at which a node's audit log differs from that of most other nodes."""
    cluster = await request_cluster(server, admin_wire.ClusterRequest("status"))
    logs, skipped = await _read_all(cluster.members, ago_ms, server)

    # Each node is queried at a slightly different time, so the logs can start at different
    # revisions. Compare only the revisions that all logs cover.
    first = max(min(log, default=0) for log in logs.values())
    differing = _differing_revisions(logs, first, cluster.commit)

    if output.is_for_people():
        rows: list[tuple[str, ...]] = []
        for name, revisions in differing.items():
            first_of_node = min(logs[name], default="-")
            examples = " ".join(map(str, revisions[:_REVISIONS_SHOWN]))
            rows.append((name, str(first_of_node), str(len(revisions)), examples))

        note = (
            f"Compared revisions {first} to {cluster.commit}. A node has no audit entries for "
            "revisions that it received in a snapshot."
        )
        note += "".join(f" Node {name} was skipped ({why})." for name, why in skipped.items())
        output.print_table(("NODE", "FIRST REVISION", "DIFFERENCES", "AT REVISIONS"), rows, note)
    else:
        output.print_json(
            {"first": first, "last": cluster.commit, "differing": differing, "skipped": skipped}
        )

    return exits.NOT_AS_WANTED if any(differing.values()) else exits.OK


def _differing_revisions(
    logs: dict[str, dict[int, bytes]], first: int, last: int
) -> dict[str, list[int]]:
    """Return, for each node, the revisions at which its digest is not that of a majority."""
    revisions = set[int]()
    for log in logs.values():
        revisions.update(revision for revision in log if first <= revision <= last)

    differing: dict[str, list[int]] = {name: [] for name in logs}
    for revision in sorted(revisions):
        nodes_by_digest = Counter(log.get(revision) for log in logs.values())
        for name, log in logs.items():
            is_in_majority = 2 * nodes_by_digest[log.get(revision)] > len(logs)
            if not is_in_majority:
                differing[name].append(revision)
    return differing


async def _read_all(
    members: list[admin_wire.MemberView], ago_ms: int, server: str
) -> tuple[dict[str, dict[int, bytes]], dict[str, str]]:
    """Return the digests of each node's audit log, and the reason for each skipped node."""
    registry = parse_connection_string(server)
    logs: dict[str, dict[int, bytes]] = {}
    skipped: dict[str, str] = {}

    async with requests_ahead() as ahead:
        readings = {
            member.name: ahead.start(_current_digests(member, registry, ago_ms))
            for member in members
            if member.role != "away"
        }
        for member in members:
            if member.name not in readings:
                skipped[member.name] = "unreachable"
            elif (digests := await readings[member.name]) is None:
                skipped[member.name] = "no audit log"
            else:
                logs[member.name] = digests

    if not logs:
        raise Rejected(
            "No reachable node has an audit log, which needs a data directory. See "
            "docs/how-to/security.md#audit-log."
        )
    return logs, skipped


async def _current_digests(
    member: admin_wire.MemberView, registry: ConnectionString, ago_ms: int
) -> dict[int, bytes] | None:
    """Return the digests of a member's audit log, or None if it has no such log."""
    addresses = [member.address] if member.address else registry.addresses
    async with connected(connection_text(registry.token, addresses, registry.fingerprint)) as node:
        # Send a request only for its side effect: the node applies all committed log entries
        # before it responds, which brings its audit log up to date.
        await request_access(node, admin_wire.AccessRequest("list"))
        try:
            return await _digests(node, ago_ms)
        except Rejected:
            return None


async def _digests(server: Target, ago_ms: int) -> dict[int, bytes]:
    """Return a mapping from each revision to a hash of its lines in a node's audit log.

    A node may have discarded some of its oldest lines. It marks the end of that incomplete part
    with an ``AUDIT_GAPS`` line. Each node may have discarded different lines, so only the lines
    after the marker can be compared.
    """
    digests: dict[int, bytes] = {}
    async for chunk in read_audit(server, ago_ms):
        for text in chunk.splitlines():
            with contextlib.suppress(ValueError, KeyError):  # Treat a corrupt line as missing.
                line = json.loads(text)
                revision = line["revision"]

                # A revision can have several lines, so include the hash of its earlier lines.
                earlier_digest = digests.get(revision, b"")
                digests[revision] = hashlib.sha256(earlier_digest + text).digest()

                if line["did"] == [{"what": AUDIT_GAPS}]:
                    digests.clear()
    return digests
