"""``waypost audit``: who changed what."""

import contextlib
import hashlib
import json
from collections import Counter

import click

from waypost._cli import exits, output
from waypost._cli.client_calls import run
from waypost._cli.options import duration, json_option, server_option
from waypost._cli.terminal import visible_json
from waypost._client.admin import read_audit, request_access, request_cluster
from waypost._protocol import wire
from waypost._protocol.connection_string import connection_text, parse_connection_string
from waypost._protocol.json_views import audit_line_view

_ASIDE = ("what", "refused")


@click.command(short_help="Show who changed what.")
@click.option(
    "--since",
    type=duration,
    default="1h",
    show_default=True,
    metavar="TIME",
    help="From so long ago on: 30m, 24h, 7d.",
)
@click.option("--by", metavar="NAME", help="Only what this identity changed.")
@click.option("--seen", is_flag=True, help="Show this node's log-ins, refusals and reads of keys.")
@click.option("--compare", is_flag=True, help="Tell whether all nodes have the same trail.")
@server_option
@json_option
def audit(since: float, by: str | None, seen: bool, compare: bool, server: str) -> int | None:
    """Show who changed what, from the audit trail of one node.

    It has each write that came with a token, and all writes once tokens are asked for.

    \b
    Exit codes: 0 shown, 5 the trails that were compared differ.
    """
    ago_ms = round(since * 1000)
    kind = wire.SIGHTINGS if seen else wire.AUDIT
    work = _compare(ago_ms, server) if compare else _audit(ago_ms, by, kind, server)
    return run(work, "read the audit trail", server)


async def _audit(ago_ms: int, by: str | None, kind: int, server: str) -> int:
    rows: list[tuple[str, ...]] = []
    async for chunk in read_audit(server, ago_ms, kind):
        for stored in chunk.splitlines():
            text = audit_line_view(stored).decode()
            line = json.loads(text)
            if by not in (None, line["by"]):
                continue
            if output.is_for_people():
                who = (line["time"], line["by"], line["address"], line["protocol"])
                if kind == wire.SIGHTINGS:
                    rows.append((*who, line["what"], "; ".join(line["about"]), str(line["count"])))
                else:
                    rows += [(*who, *_shown(did)) for did in line["did"]]
            else:
                click.echo(visible_json(text))
    if output.is_for_people():
        last = "TIMES" if kind == wire.SIGHTINGS else "REFUSED"
        output.print_table(("TIME", "BY", "FROM", "PROTOCOL", "WHAT", "ABOUT", last), rows)
    return exits.OK


def _shown(did: dict[str, object]) -> tuple[str, str, str]:
    about = " ".join(f"{name}={value}" for name, value in did.items() if name not in _ASIDE)
    return str(did["what"]), about, str(did.get("refused", ""))


async def _compare(ago_ms: int, server: str) -> int:
    """Name the revisions at which a node has other lines than most nodes, or none."""
    registry = parse_connection_string(server)
    cluster = await request_cluster(server, wire.ClusterRequest("status"))
    trails: dict[str, dict[int, bytes]] = {}
    for member in cluster.members:
        if member.role != "away":
            addresses = [member.address] if member.address else registry.addresses
            node = connection_text(registry.token, addresses, registry.fingerprint)
            await request_access(node, wire.AccessRequest("list"))  # for which it has to catch up
            trails[member.name] = await _digests(node, ago_ms)
    # The nodes were asked at different times, so their trails begin at different revisions.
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
        note = f"revisions {first} to {cluster.commit}; a node also lacks what it got as a snapshot"
        output.print_table(("NODE", "BEGINS AT", "DIFFERENCES", "AT REVISIONS"), rows, note)
    else:
        output.print_json({"first": first, "last": cluster.commit, "differing": differing})
    return exits.NOT_AS_WANTED if any(differing.values()) else exits.OK


async def _digests(server: str, ago_ms: int) -> dict[int, bytes]:
    """A hash of the lines of each revision."""
    found: dict[int, bytes] = {}
    async for chunk in read_audit(server, ago_ms):
        for text in chunk.splitlines():
            with contextlib.suppress(ValueError, KeyError):  # a damaged line shows as a missing one
                revision = json.loads(text)["revision"]
                found[revision] = hashlib.sha256(found.get(revision, b"") + text).digest()
    return found
