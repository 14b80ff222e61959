"""Tell deployed programs whether they must stop, and report their problems.

A running program regularly sends its confirmation to the nodes. The response, its standing, says
whether a later deploy has superseded the program, in which case the program stops.

Anyone may ask, because the token of a superseded program has usually ended. So that nobody can
create false problems, the node reports a program only if the application's record also lists it as
retired. Such a version may still be installed on that machine, but must not run. Only an admin can
write a record.

A request also names the volumes and temporary paths that the program has lost. Those, and a
failed start, count only for a placed program, and only if the request has its token.
"""

import asyncio
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from waypost._base.os.terminal import visible
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    Confirmation,
    Supersession,
    identity_of,
    supersession_of,
)
from waypost._base.protocol.native.standing import (
    REASONS,
    FailedStart,
    Standing,
    StandingRequest,
    way_back,
)
from waypost._base.protocol.problems import NodeProblem
from waypost._server.registry.auth.principals import principal_of
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import listed
from waypost.errors import Unauthenticated, WaypostError

# How long a request waits for a quorum. A healthy cluster needs one round trip.
BARRIER_S: Final = 0.5
# How long a stopped program is reported after its last request, which covers its shutdown.
REPORTED_NS: Final = 60_000_000_000
# How long a lost path is reported after the last request that names it. A few may be late.
LOST_NS: Final = 4_000_000_000

# The number of lost paths that are kept for a program on one machine. A message shows fewer.
_LOST_PATHS_MAX: Final = 16

_PATH_CHARS_MAX: Final = 200  # The longest path that a program's table allows.


class _Key(NamedTuple):
    """A program on one machine."""

    application: str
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
        # Called for each failed start that a placed program reports.
        self.on_failed_start: list[Callable[[Confirmation, FailedStart], None]] = []
        self._stops: dict[_Key, _Stop] = {}
        # The time at which any replica of a program has last named each lost path.
        self._lost: dict[_Key, dict[str, int]] = {}

    def attach(self) -> None:
        self._node.problems.add(self._stopped_programs, is_private=True)
        self._node.problems.add(self._lost_mounts, is_private=True)

    async def respond(self, request: StandingRequest) -> Standing:
        """Return a program's standing, and remember the program if it is to be reported."""
        is_fresh = request.wants_fresh and await self._catch_up()

        confirmation = request.confirmation
        application = confirmation.source
        stored = self._node.catalog.applications.get(application)
        if stored is None:
            return Standing(supersession=None, is_fresh=is_fresh)

        supersession = supersession_of(stored.record, confirmation)
        key = _Key(application, confirmation.machine, confirmation.program)
        if supersession is not None and self._is_retired(confirmation):
            self._stops[key] = _Stop(confirmation, supersession, self._node.clock())
        if request.lost_paths and self._is_from_placed_program(request, stored.record):
            self._note_lost(key, request.lost_paths)
        if request.failed_start and self._is_from_placed_program(request, stored.record):
            for observer in self.on_failed_start:
                observer(confirmation, request.failed_start)
        return Standing(supersession, is_fresh)

    def has_lost_paths(self, application: str, machine: str, program: str) -> bool:
        """Return True if a replica of a program on a machine lacks a volume or a temporary path."""
        return bool(self._lost_paths_of(_Key(application, machine, program)))

    def _lost_paths_of(self, key: _Key) -> dict[str, int]:
        since_ns = self._node.clock() - LOST_NS
        return {path: at_ns for path, at_ns in self._lost.get(key, {}).items() if at_ns >= since_ns}

    def _note_lost(self, key: _Key, paths: tuple[str, ...]) -> None:
        lost = self._lost_paths_of(key)
        for path in paths[:_LOST_PATHS_MAX]:
            lost[visible(path[:_PATH_CHARS_MAX])] = self._node.clock()
        self._lost[key] = dict(sorted(lost.items())[:_LOST_PATHS_MAX])

    def _is_from_placed_program(self, request: StandingRequest, record: ApplicationRecord) -> bool:
        """Return True if the record places the confirmed version, and the token is its own."""
        own = request.confirmation
        program = record.programs.get(own.program)
        if program is None:
            return False
        placement = program.machines.get(own.machine)
        if placement is None or placement.version != own.version:
            return False

        if self._node.catalog.mode == "open":  # Anybody may act as any program there.
            return True
        try:
            principal = principal_of(self._node, request.token) if request.token else None
        except Unauthenticated:
            return False
        return principal is not None and principal.identity.name == identity_of(program.service)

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

    def _stopped_programs(self) -> Iterator[NodeProblem]:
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

    def _lost_mounts(self) -> Iterator[NodeProblem]:
        by_application: dict[str, list[str]] = {}
        for key in sorted(self._lost):
            if paths := list(self._lost_paths_of(key)):
                text = f"{key.program} on {key.machine} has lost {listed(paths)}"
                by_application.setdefault(key.application, []).append(text)
            else:
                del self._lost[key]

        if self._node.is_cut_off:
            return

        for application, losses in by_application.items():
            message = (
                f"In the application {application}, {listed(losses)}. Writes there fail, because a "
                "folder was replaced while the program ran. Deploy again to repair it."
            )
            command = f"waypost ps {shlex.quote(application)}"
            yield NodeProblem(
                "MountLost", "error", message, application, command=command, scope="clients"
            )
