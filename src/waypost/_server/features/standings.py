"""Tell deployed programs whether they must stop, and report the stopped ones as problems.

Each deploy writes a *record* of its application into the registry. It also leaves a *confirmation*
on each machine, which names the application, the program, the machine, the version and the deploy.
A running program regularly sends its confirmation to the nodes. The response, its *standing*, says
whether a later deploy has *superseded* the program, in which case the program stops.

Anyone may ask, because the token of a superseded program has usually ended. So that nobody can
create false problems, the node reports a program only if the record also lists it as *retired*:
that version may still be installed on that machine, but must not run. Only an admin can write a
record.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from waypost._protocol.native.applications import Confirmation, Supersession, supersession_of
from waypost._protocol.native.standing import REASONS, Standing, StandingRequest, way_back
from waypost._protocol.problems import NodeProblem
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import listed
from waypost.errors import WaypostError

BARRIER_S: Final = 0.5
"""How long a request waits for a quorum. A healthy cluster needs one round trip."""
REPORTED_NS: Final = 60_000_000_000
"""How long a stopped program is reported after its last request, which covers its shutdown."""


class _Key(NamedTuple):
    """A program on one machine."""

    application: str
    machine: str
    program: str


class _Stop(NamedTuple):
    """The latest request of a stopped program."""

    confirmation: Confirmation
    supersession: Supersession
    """The reason why the program must stop."""
    at_ns: int


class Standings:
    """Responds to ``STANDING`` requests from this node's catalog."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stops: dict[_Key, _Stop] = {}
        node.problems.add(self._problems, is_private=True)

    async def respond(self, request: StandingRequest) -> Standing:
        """Return a program's standing, and remember the program if it is to be reported."""
        is_fresh = request.wants_fresh and await self._catch_up()

        confirmation = request.confirmation
        application = confirmation.source
        stored = self._node.catalog.applications.get(application)
        if stored is None:
            return Standing(supersession=None, is_fresh=is_fresh)

        supersession = supersession_of(stored.record, confirmation)
        if supersession is not None and self._is_retired(confirmation):
            key = _Key(application, confirmation.machine, confirmation.program)
            self._stops[key] = _Stop(confirmation, supersession, self._node.clock())
        return Standing(supersession, is_fresh)

    async def _catch_up(self) -> bool:
        """Return True once the catalog has every acknowledged write, or False without a quorum."""
        if self._node.is_cut_off:
            return False

        with suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(BARRIER_S):
                await self._node.barrier()
                return True
        return False

    def _is_retired(self, confirmation: Confirmation) -> bool:
        """Return True if the record lists the confirmed version as retired on its machine."""
        stored = self._node.catalog.applications.get(confirmation.source)
        if stored is None:
            return False
        program = stored.record.programs.get(confirmation.program)
        if program is None:
            return False
        retired = program.retired.get(confirmation.machine)
        return retired is not None and retired.version == confirmation.version

    def _forget_ended(self) -> None:
        """Forget the programs that no longer ask, or that are no longer retired."""
        since_ns = self._node.clock() - REPORTED_NS
        for key, stop in list(self._stops.items()):
            if stop.at_ns < since_ns or not self._is_retired(stop.confirmation):
                del self._stops[key]

    def _problems(self) -> Iterator[NodeProblem]:
        self._forget_ended()
        if self._node.is_cut_off:
            return

        by_machine: dict[tuple[str, str], list[str]] = {}
        for key, stop in sorted(self._stops.items()):
            text = f"{key.program} ({REASONS[stop.supersession]})"
            by_machine.setdefault((key.application, key.machine), []).append(text)

        for (application, machine), programs in by_machine.items():
            message = (
                f"The machine {machine} has stopped these programs of {application}: "
                f"{listed(programs)}. {way_back(machine)}"
            )
            subject = f"{application} on {machine}"
            yield NodeProblem("ProgramStopped", "warning", message, subject, scope="clients")
