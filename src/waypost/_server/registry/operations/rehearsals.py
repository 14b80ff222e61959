"""Apply all commands of a write or none, while the cluster version lacks ``AllOrNothing``.

The node catches up with the log, runs the write on a copy-on-write view of its catalog, and
proposes it only if nothing is refused there. It works in rounds, and a round waits for the writes
of the previous one, so this node's own groups cannot take each other's room. Any other concurrent
write can, and the catalog then applies a part of the group. Even so, a new instance is never stored
without its checks.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import (
    Command,
    PutCheck,
    Refused,
    Register,
    RegisterChecked,
)
from waypost._base.protocol.native.provider_wire import Outcomes
from waypost._server.catalog.apply import run_commands
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.node import Node

# The most writes in one round, whose rehearsals block the event loop for a few milliseconds.
_ROUND_MAX: Final = 32

_Propose = Callable[[list[Command], asyncio.Future[Outcomes]], None]


class _Write(msgspec.Struct):
    principal: Principal | None
    commands: list[Command]  # The first one is the `AllOrNothing`.
    propose: _Propose
    done: asyncio.Future[Outcomes]


class Rehearsals:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._waiting: list[_Write] = []
        self._task: asyncio.Task[None] | None = None

    async def write(
        self, principal: Principal | None, commands: list[Command], propose: _Propose
    ) -> Outcomes:
        """Return the outcomes of a group, as a cluster of version 4 would.

        ``propose`` submits commands to the log, and later resolves the future with their outcomes.
        """
        self._node.admit("register")
        done = asyncio.get_running_loop().create_future()
        self._waiting.append(_Write(principal, commands, propose, done))
        if self._task is None:
            # The rounds serve all senders, so they must not inherit this request's context.
            self._task = asyncio.create_task(self._run(), context=Context())

        result: Outcomes = await done
        is_refused = len(result.outcomes) == len(commands)
        return result if is_refused else Outcomes(result.revision, [0, *result.outcomes])

    async def _run(self) -> None:
        try:
            while self._waiting:
                waiting = self._waiting
                self._waiting = []
                await self._run_rounds(waiting)
        finally:
            self._task = None

    async def _run_rounds(self, writes: list[_Write]) -> None:
        try:
            await self._node.barrier()
            for start in range(0, len(writes), _ROUND_MAX):
                in_round = writes[start : start + _ROUND_MAX]
                trial = self._node.catalog.overlaid()
                trial.revision += 1
                for write in in_round:
                    self._propose_unless_refused(trial, write)
                await asyncio.wait([write.done for write in in_round])
        except Exception as error:  # noqa: BLE001
            for write in writes:
                if not write.done.done():
                    write.done.set_exception(error)

    def _propose_unless_refused(self, trial: Catalog, write: _Write) -> None:
        if write.done.cancelled():
            return

        acts_for = None if write.principal is None else write.principal.acts_for
        outcomes = run_commands(trial, acts_for, write.commands)
        if isinstance(outcomes[0], Refused):
            write.done.set_result(Outcomes(self._node.revision, outcomes))
            return

        try:
            write.propose(_with_checks_at_once(self._node.catalog, write.commands[1:]), write.done)
        except Exception as error:  # noqa: BLE001
            write.done.set_exception(error)


def _with_checks_at_once(catalog: Catalog, commands: list[Command]) -> list[Command]:
    """Register each new instance together with the checks that later commands put on it."""
    puts = [command for command in commands if isinstance(command, PutCheck)]
    result: list[Command] = []
    for command in commands:
        if isinstance(command, Register):
            key = command.instance.service, command.instance.id
            checks = {put.check.id: put.check for put in puts if (put.service, put.id) == key}
            if checks and catalog.find(*key) is None:
                result.append(RegisterChecked(command, tuple(checks.values())))
                continue
        result.append(command)
    return result
