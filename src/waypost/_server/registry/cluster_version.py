"""Track the builds of a cluster's nodes, and raise the cluster version when they all support it."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.native.commands import Command, Outcome, RaiseVersion
from waypost._base.protocol.native.provider_wire import Outcomes
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.versions import NEWEST, Build
from waypost._server.registry.node import Node
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import Rejected, WaypostError


def own_build() -> Build:
    return Build(exact_version(), NEWEST)


class InitialVersion:
    """Gives a cluster that this node has created its first version, before any other write."""

    def __init__(self, node: Node, version: int) -> None:
        self._node = node
        self._version = version
        self._is_due = True

    def start(self) -> None:
        """Propose the version now, and again on the next tick after each failure."""
        self._node.on_tick.append(self._propose)
        self._propose()

    def _propose(self) -> None:
        if self._is_due and self._version > self._node.catalog.version:
            self._is_due = False
            self._node.writes.own.offer([RaiseVersion(self._version)], self)

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Do nothing, because the catalog now has the initial version."""

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        self._is_due = True


class _ClientCheck(Protocol):
    async def __call__(self, command: Command, *, anyway: bool) -> None: ...


class ClusterVersion:
    """One node's part in raising and reporting the cluster version."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._own = own_build()
        # Refuses a command that would cut off clients. The access feature provides it.
        self.require_harmless: _ClientCheck | None = None

    def builds(self) -> dict[str, Build]:
        """Return the build of this node and of every node that it is in contact with, by name."""
        node = self._node
        builds = {**node.peers.builds(), node.name: self._own}
        return dict(sorted(builds.items()))

    async def upgrade(
        self, write: Callable[[list[Command]], Awaitable[Outcomes]], *, anyway: bool
    ) -> None:
        """Raise the cluster version to the highest version that this node supports.

        Raises:
            Rejected: A member is unreachable, or a node does not support that version. Unless
                ``anyway`` is set, also if the version's rules would cut off a client.
        """
        if self._node.catalog.version == NEWEST:
            return

        if absent := self._absent():
            raise Rejected(
                f"The cluster version cannot be raised while {', '.join(absent)} cannot be "
                "reached. Start or remove the missing members, then try again."
            )
        if outdated := self._outdated():
            raise Rejected(
                f"Cluster version {NEWEST} is not supported by {', '.join(outdated)}. Upgrade "
                "Waypost on these nodes, then try again."
            )

        command = RaiseVersion(NEWEST)
        if self.require_harmless is not None:
            await self.require_harmless(command, anyway=anyway)
        done = await write([command])
        unwrap(done.outcomes[0])

    def problems(self) -> list[NodeProblem]:
        """Describe an upgrade that has been started but not finished."""
        builds = self.builds()
        version = self._node.catalog.version

        warning = ""
        if len({build.version for build in builds.values()}) > 1:
            listed = ", ".join(f"{name} runs {build.version}" for name, build in builds.items())
            warning = f"The nodes run different builds ({listed}). Finish or roll back the upgrade."
        elif self._is_upgrade_due():
            warning = (
                f"All nodes support cluster version {NEWEST}, but the cluster still uses version "
                f"{version}. Run 'waypost cluster upgrade' once you no longer need to roll back."
            )

        return [NodeProblem("UpgradeUnfinished", "warning", warning)] if warning else []

    def _is_upgrade_due(self) -> bool:
        # A new cluster gets its version with the first write, which also sets the catalog's time.
        if self._node.is_cut_off or not self._node.catalog.now_ms:
            return False
        return self._node.catalog.version < NEWEST and not self._absent() and not self._outdated()

    def _absent(self) -> list[str]:
        return sorted(set(self._node.engine.status.members) - set(self.builds()))

    def _outdated(self) -> list[str]:
        return [
            f"{name} ({build.version})"
            for name, build in self.builds().items()
            if build.max_cluster_version < NEWEST
        ]
