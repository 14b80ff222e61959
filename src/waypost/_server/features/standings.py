"""Tell deployed programs whether a later deploy has stopped them, and report those that it has.

Anyone may ask, because the token of a stopped program has usually ended. A request therefore
leaves a note only if it matches a retired entry of a record, which only an admin can write.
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
"""How long a stopped program is reported after its last request. It outlasts a drain."""


class _Key(NamedTuple):
    """A program on one machine."""

    source: str
    machine: str
    program: str


class _Stop(NamedTuple):
    """The latest request of a stopped program."""

    confirmation: Confirmation
    supersession: Supersession
    at_ns: int


class Standings:
    """Responds to ``STANDING`` requests from this node's catalog."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stops: dict[_Key, _Stop] = {}
        node.problems.add(self._problems, is_private=True)

    async def respond(self, request: StandingRequest) -> Standing:
        is_fresh = request.wants_fresh and await self._catch_up()

        own = request.confirmation
        stored = self._node.catalog.applications.get(own.source)
        supersession = None if stored is None else supersession_of(stored.record, own)

        if supersession is not None and self._is_retired(own):
            key = _Key(own.source, own.machine, own.program)
            self._stops[key] = _Stop(own, supersession, self._node.clock())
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

    def _is_retired(self, own: Confirmation) -> bool:
        """Return True if the record lists this version among the units that must not run."""
        stored = self._node.catalog.applications.get(own.source)
        program = None if stored is None else stored.record.programs.get(own.program)
        placement = None if program is None else program.retired.get(own.machine)
        return placement is not None and placement.version == own.version

    def _forget_ended(self) -> None:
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
            by_machine.setdefault((key.source, key.machine), []).append(text)

        for (source, machine), programs in by_machine.items():
            message = (
                f"The machine {machine} has stopped these programs of {source}: "
                f"{listed(programs)}. {way_back(machine)}"
            )
            subject = f"{source} on {machine}"
            yield NodeProblem("ProgramStopped", "warning", message, subject, scope="clients")
