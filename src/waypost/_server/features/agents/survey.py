"""Count the agents for the metrics, and report those that are down."""

import shlex
from collections.abc import Iterator
from typing import Final

from waypost._base.protocol.health_checks import agent_session, is_live_agent
from waypost._base.protocol.problems import NodeProblem
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import (
    Steps,
)
from waypost._server.runtime.problems import listed

# How long a dead agent is reported as an error. Afterwards, its machine was probably retired. The
# registry cannot tell a failed machine from a retired one, so the time only lets an alert reach an
# operator.
SILENT_MS: Final = 15 * 60_000


class AgentSurvey:
    """The agents that are down, according to the catalog."""

    def __init__(self, node: Node) -> None:
        self._node = node
        # The revision of the checks at the latest review, or -1 before the first one.
        self._revision = -1
        self._up = 0
        # The machines whose agent has been dead for less than `SILENT_MS`, without a stop.
        self._silent: list[str] = []
        # The machines whose agent was stopped cleanly, or has been dead for longer.
        self._gone: list[str] = []

    def attach(self) -> None:
        self._node.problems.add(self._problems, is_private=True)

    def update(self) -> Steps[None]:
        """Review all agents, unless none can have changed."""
        node = self._node
        checks = node.catalog.checks
        # A silent agent becomes a gone one as time passes, without a change to the checks.
        if checks.revision == self._revision and not self._silent:
            return

        self._revision = checks.revision
        now_ms = node.writes.cluster_ms(node.clock())

        up = 0
        silent = list[str]()
        gone = list[str]()
        for states in list(checks.nodes.values()):
            session = agent_session(states)
            if is_live_agent(session):
                up += 1
            elif session is not None:
                is_recent = now_ms - session.since_ms < SILENT_MS
                if is_recent and not session.check.is_stopped:
                    silent.append(session.node)
                else:
                    gone.append(session.node)
            yield

        self._up = up
        self._silent = sorted(silent)
        self._gone = sorted(gone)

    def _problems(self) -> Iterator[NodeProblem]:
        """Yield one problem for the silent agents, and one for the stopped or retired ones."""
        if self._node.is_cut_off:
            return

        if self._silent:
            message = (
                f"The registry hears nothing from the agent of {listed(self._silent)}. Check that "
                "the agent is running, and request /readyz from it to see why it is not connected."
            )
            yield NodeProblem("AgentDown", "error", message, "silent agents", scope="clients")

        if self._gone:
            message = (
                f"The agent of {listed(self._gone)} was stopped, or has been down for more than "
                f"{SILENT_MS // 60_000} minutes. Start it, or remove a retired machine with "
                f"'waypost deregister --machine {shlex.quote(self._gone[0])}'."
            )
            yield NodeProblem("AgentDown", "warning", message, "gone agents", scope="clients")

    def metrics(self) -> list[Metric]:
        """Return the number of agents in each state, unless the catalog may be outdated."""
        counts = {"up": self._up, "silent": len(self._silent), "gone": len(self._gone)}
        samples = [({"state": state}, float(count)) for state, count in counts.items()]
        return [metric("waypost_agents", [] if self._node.is_cut_off else samples)]
