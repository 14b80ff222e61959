"""Reevaluate the alias checks of this node when the service that they mirror changes.

An alias check has no probe. Its status is the health of another instance (see ``alias``).
"""

import asyncio
from collections.abc import Callable, Iterable

from waypost._protocol.health_checks import alias_target
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.indexes import discard_from
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively
from waypost.model import ServiceName


class AliasChecks:
    """The alias checks that are assigned to this node."""

    def __init__(
        self, node: Node, evaluate: Callable[[RosterEntry], None], tasks: "set[asyncio.Task[None]]"
    ) -> None:
        """Start without checks.

        Args:
            node: The node that runs the checks.
            evaluate: Computes the current result of a check, and reports it if it has changed.
            tasks: The set that holds this object's background task, for the owner to cancel it.
        """
        self._node = node
        self._evaluate = evaluate
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._by_service: dict[ServiceName, dict[RosterEntry, None]] = {}
        """The checks that mirror each service. The inner dicts serve as ordered sets."""
        self._changed: dict[ServiceName, None] = {}
        """The services whose alias checks are waiting to be reevaluated, in order."""
        self._task: asyncio.Task[None] | None = None

    def add(self, entry: RosterEntry) -> None:
        """Start to follow the service that an alias check mirrors."""
        entry.alias_service, _ = alias_target(entry.state.check)
        self._by_service.setdefault(entry.alias_service, {})[entry] = None

    def discard(self, entry: RosterEntry) -> None:
        """Undo ``add``. This has no effect on a check that was not added."""
        discard_from(self._by_service, entry.alias_service, entry)
        entry.alias_service = ""

    def update(self, services: Iterable[ServiceName]) -> None:
        """Reevaluate the alias checks that mirror these services, in the background."""
        if not self._by_service:
            return

        self._changed |= {name: None for name in services if name in self._by_service}
        if self._changed and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(self._evaluate_changed())
            self._node.problems.watch(self._task, "mirroring of checks")
            self._tasks.add(self._task)
            self._task.add_done_callback(self._tasks.discard)

    async def _evaluate_changed(self) -> None:
        """Reevaluate alias checks in time slices, because a service can have thousands of them."""
        while self._changed:
            service = next(iter(self._changed))
            del self._changed[service]
            async for entry in cooperatively(list(self._by_service.get(service, ()))):
                if entry.alias_service:  # The check may have been discarded during a pause.
                    self._evaluate(entry)
