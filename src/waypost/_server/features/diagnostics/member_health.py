"""Describe the members of the cluster for an operator."""

from typing import Final, NamedTuple

from waypost._protocol.native.diagnostics import MemberHealth
from waypost._server.features.diagnostics.node_reports import NodeReport
from waypost._server.registry.node import Node

_SILENT_MS: Final = 1_000
"""The time without contact after which a member is reported as "away".

The value spans many heartbeat intervals, so a single late heartbeat has no effect.
"""


class _LocalView(NamedTuple):
    """This node's knowledge about a member."""

    role: str
    votes: bool


def members_of(node: Node, reports: list[NodeReport]) -> list[MemberHealth]:
    """Describe each member by its own report, or by this node's view if it sent none."""
    by_name = {report.name: report for report in reports}
    newest = max((report.committed for report in reports), default=0)

    members: list[MemberHealth] = []
    for name, view in _local_views(node).items():
        report = by_name.get(name)
        if report is None:
            members.append(MemberHealth(name, view.role, view.votes))
        else:
            # Raft's pre-vote phase is shown as part of the election.
            role = "candidate" if report.role == "pre" else report.role
            lag = max(0, newest - report.on_disk)
            members.append(
                MemberHealth(name, role, view.votes, report.round, lag, report.unready_reason)
            )
    return members


def _local_views(node: Node) -> dict[str, _LocalView]:
    views = dict.fromkeys(node.engine.status.members, _LocalView("member", votes=True))
    for member in node.peers.members():
        # A negative value means that there is no working connection to the node.
        is_heard = 0 <= member.last_contact_ms < _SILENT_MS
        views[member.name] = _LocalView(member.role if is_heard else "away", member.votes)
    return views
