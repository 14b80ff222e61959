"""The ``waypost audit`` command, which reads and compares audit logs."""

import contextlib
import hashlib
import json
from collections import Counter

import click

from waypost._cli import exits, output
from waypost._cli.client_calls import run
from waypost._cli.options import duration, json_option, server_option
from waypost._client.admin import read_audit, request_access, request_cluster
from waypost._os.terminal import visible_json
from waypost._protocol.access.connection_string import connection_text, parse_connection_string
from waypost._protocol.json_views import AUDIT_GAPS
from waypost._protocol.native import admin_wire, wire
from waypost.errors import Rejected

_ASIDE = ("what", "refused")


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
    records all writes.

    \b
    Exit codes: 0 success, 5 --compare found differences.
    """
    ago_ms = round(since * 1000)
    kind = wire.ACCESS_LOG if seen else wire.AUDIT
    work = _compare(ago_ms, server) if compare else _audit(ago_ms, kind, server)
    return run(work, "read the audit log", server)


async def _audit(ago_ms: int, kind: int, server: str) -> int:
    rows: list[tuple[str, ...]] = []
    async for chunk in read_audit(server, ago_ms, kind):
        for stored in chunk.splitlines():
            text = stored.decode()
            line = json.loads(text)
            if output.is_for_people():
                who = (line["time"], line["by"] or "registry", line["address"], line["protocol"])
                if kind == wire.ACCESS_LOG:
                    rows.append((*who, line["what"], "; ".join(line["about"]), str(line["count"])))
                else:
                    rows += [(*who, *_shown(event)) for event in line["did"]]
            else:
                click.echo(visible_json(text))

    if output.is_for_people():
        last = "COUNT" if kind == wire.ACCESS_LOG else "ERROR"
        output.print_table(("TIME", "ACTOR", "ADDRESS", "PROTOCOL", "EVENT", "DETAILS", last), rows)
    return exits.OK


def _shown(did: dict[str, object]) -> tuple[str, str, str]:
    about = " ".join(f"{name}={value}" for name, value in did.items() if name not in _ASIDE)
    return str(did["what"]), about, str(did.get("refused", ""))


async def _compare(ago_ms: int, server: str) -> int:
    """Report the revisions at which a node's audit log differs from that of most other nodes."""
    cluster = await request_cluster(server, admin_wire.ClusterRequest("status"))
    trails, skipped = await _read_all(cluster.members, ago_ms, server)

    # Each node is queried at a slightly different time, so the logs can start at different
    # revisions. Compare only the revisions that all logs cover.
    first = max(min(trail, default=0) for trail in trails.values())
    differing: dict[str, list[int]] = {name: [] for name in trails}
    for revision in sorted(
        {r for trail in trails.values() for r in trail if first <= r <= cluster.commit}
    ):
        counts = Counter(trail.get(revision) for trail in trails.values())
        for name, trail in trails.items():
            if 2 * counts[trail.get(revision)] <= len(trails):
                differing[name].append(revision)

    if output.is_for_people():
        rows = [
            (
                name,
                str(min(trails[name], default="-")),
                str(len(found)),
                " ".join(map(str, found[:8])),
            )
            for name, found in differing.items()
        ]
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


async def _read_all(
    members: list[admin_wire.MemberView], ago_ms: int, server: str
) -> tuple[dict[str, dict[int, bytes]], dict[str, str]]:
    """Return the digests of each node's audit log, and the reason for each skipped node."""
    registry = parse_connection_string(server)
    logs: dict[str, dict[int, bytes]] = {}
    skipped: dict[str, str] = {}

    for member in members:
        if member.role == "away":
            skipped[member.name] = "unreachable"
            continue

        addresses = [member.address] if member.address else registry.addresses
        node = connection_text(registry.token, addresses, registry.fingerprint)

        # Send a request only for its side effect: the node applies all committed log entries
        # before it responds, which brings its audit log up to date.
        await request_access(node, admin_wire.AccessRequest("list"))
        try:
            logs[member.name] = await _digests(node, ago_ms)
        except Rejected:
            skipped[member.name] = "no audit log"

    if not logs:
        raise Rejected(
            "No reachable node has an audit log, which needs a data directory. See "
            "docs/how-to/security.md#audit-log."
        )
    return logs, skipped


async def _digests(server: str, ago_ms: int) -> dict[int, bytes]:
    """Return a mapping from each revision to a hash of its audit log entries."""
    digests: dict[int, bytes] = {}
    async for chunk in read_audit(server, ago_ms):
        for text in chunk.splitlines():
            with contextlib.suppress(ValueError, KeyError):  # Treat a corrupt line as missing.
                line = json.loads(text)
                revision = line["revision"]
                digests[revision] = hashlib.sha256(digests.get(revision, b"") + text).digest()
                if line["did"] == [{"what": AUDIT_GAPS}]:
                    digests.clear()  # Each node may have discarded different lines before this one.
    return digests
