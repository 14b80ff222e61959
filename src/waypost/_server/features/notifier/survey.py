"""Collect the problems of all nodes for one round, and decide which known ones are gone."""

from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.problems import DELAYS_S, NodeProblem
from waypost._server.features.diagnostics.cluster_problems import (
    OF_NODE,
    Reader,
    merged,
    with_silent,
)
from waypost._server.features.diagnostics.node_reports import NodeReports
from waypost._server.features.notifier.ledger import ENDED_S, Entry, Key
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import summaries_in, trouble_of

# The timeout for another node's response. Nobody waits for a round, so a busy node gets time.
PEER_WAIT_S: Final = 3.0

_OPERATOR: Final = msgspec.json.encode(Reader(Grants(admin=True), namespace="")).decode()


class Survey(NamedTuple):
    found: dict[Key, NodeProblem]
    gone: set[Key]


def lost_quorum(node: Node) -> NodeProblem | None:
    return next((p for p in node.problems.of_readiness() if p.kind == "NoQuorum"), None)


def survey_quorum(problem: NodeProblem | None, entries: Collection[Entry]) -> Survey:
    """Return the survey of the quorum alone. ``problem`` is the result of ``lost_quorum``."""
    if problem is None:
        return Survey({}, {entry.key for entry in entries})
    return Survey({Key(trouble_of(problem), ""): problem}, set())


async def survey_problems(
    node: Node, reports: NodeReports, entries: Collection[Entry], *, is_settled: bool
) -> Survey:
    """Return the survey of all other problems. This node must have a quorum.

    Until it ``is_settled``, a grace may hide a problem of the clients, so none of those ends.
    """
    members = [member.name for member in node.peers.members()]
    by_node = dict[str, list[NodeProblem]]()
    has_peers = any(name != node.name for name in members)
    if has_peers:  # A single node saves a third of its round, because it needs no report.
        for report in await reports.gather("details", _OPERATOR, PEER_WAIT_S):
            by_node[report.name] = _relevant(report.name, report.problems or [])

    # All nodes summarize the same services and programs, so this node can name them for all.
    own = node.problems.itemized()
    by_node[node.name] = [problem for problem in own if problem.kind != "NoQuorum"]
    by_node[node.name] += _brief_problems(node, own)
    silent = {name for name in members if name not in by_node}

    found = dict[Key, NodeProblem]()
    for problem in with_silent(merged(node.name, by_node), sorted(silent)):
        for name in problem.nodes if problem.kind in OF_NODE else ("",):
            # The most severe of the problems with one key comes first.
            found.setdefault(Key(trouble_of(problem), name), problem)

    gone = set[Key]()
    absent = [entry for entry in entries if entry.key not in found]
    if not is_settled:
        absent = [
            entry
            for entry in absent
            if entry.problem.scope != "clients" or not entry.is_about_to_end
        ]
    for place in {entry.key.node for entry in absent}:
        candidates = {
            entry.key.trouble: entry.problem
            for entry in absent
            if entry.key.node == place and not _lacks_witness(entry, silent)
        }
        current = by_node.get(place, []) if place else [*found.values(), *own]
        gone.update(Key(trouble, place) for trouble in node.problems.gone(candidates, current))
    return Survey(found, gone)


def _relevant(name: str, problems: list[NodeProblem]) -> list[NodeProblem]:
    """Return another node's problems without its summaries."""
    for problem in problems:
        if problem.kind == "NoQuorum":
            # Only that node is cut off, and it blames all others. The alerts treat it as down.
            own = [other for other in problems if other.kind in OF_NODE]
            return [replace(problem, kind="MemberDown", subject=name), *own]

    summaries = summaries_in(problems)
    return [problem for problem in problems if problem not in summaries]


def _brief_problems(node: Node, current: list[NodeProblem]) -> list[NodeProblem]:
    """Return the recent problems that have no delay. They may have ended between two rounds."""
    begun = [
        event.problem
        for event in node.problems.recent(node.clock())
        if event.ago_s < ENDED_S and not event.is_resolved and DELAYS_S.get(event.problem.kind) == 0
    ]
    summaries = summaries_in(begun + current)
    return [problem for problem in begun if problem not in summaries]


def _lacks_witness(entry: Entry, silent: set[str]) -> bool:
    """Return True if none of the nodes that have reported a problem has responded."""
    witnesses = (entry.key.node,) if entry.key.node else entry.problem.nodes
    return bool(witnesses) and silent.issuperset(witnesses)
