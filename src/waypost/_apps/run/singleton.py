"""Runs a singleton's program only while this process holds the lock of that singleton.

A worker is recorded as a run while it stands by. A job's run, and its timeout, begin only with its
program. After a loss, the process exits with the code of ``LockLost``, and whoever has started it
starts a new standby, because a process with threads cannot fork another supervisor.

Invariant: No error of the registry ends the wait, and none starts the program.
"""

import asyncio
import signal
from collections.abc import Container
from contextlib import suppress
from typing import Final

from waypost._apps.run.child import (
    GoesOn,
    Guard,
    Program,
    Start,
    Stop,
    follow_unregistered,
    handle_other_signals,
    shell_exit_code,
    suspend_at,
)
from waypost._apps.run.claims import Claims, Skipped, UnknownTimes
from waypost._apps.run.dependencies import wait_for_services
from waypost._apps.run.invocation import Invocation
from waypost._apps.run.locked import LockedProgram
from waypost._apps.run.runs import Recorder
from waypost._apps.run.standing import may_start
from waypost._apps.run.trigger import is_started_by_hand
from waypost._base.os.terminal import warn
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._base.protocol.native.programs import (
    LOST_LOCK,
    LOST_LOCK_CODE,
    holder_name,
    singleton_key,
)
from waypost._client.blocking import current_core
from waypost._client.connect import connect
from waypost._client.keys.lock_attempt import LockAttempt
from waypost._client.registry import Registry
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import REGISTER_VARIABLE
from waypost.errors import Invalid, KeyChanged, LockLost, WaypostError

# The pause after an error. A standby that is refused must cost the registry little.
_RETRY_S: Final = 2.0

_UNKNOWN_TIMES: Final = "could not be run, because 'systemd-analyze calendar' has failed"


def require_registry(invocation: Invocation) -> None:
    """Raise ``Invalid`` if the settings rule out a lock, so that no wait could help."""
    options = connect_options(invocation.server, cache_dir=None, namespace=invocation.namespace)
    problem = f"The singleton {invocation.name} needs a lock"
    if options.static is not None:
        raise Invalid(f"{problem}, which a static address cannot give. Connect to a registry.")
    if not options.registers:
        raise Invalid(f"{problem}, but ${REGISTER_VARIABLE} forbids taking one. Unset it.")


class Singleton:
    """The wait for a lock and then the program, which signals and guards treat as one ``Program``.

    A request to stop ends the wait, and ``ended`` is then 0.
    """

    ended: asyncio.Task[int]
    _registry: Registry
    _turn: asyncio.Task[bool]
    _own_signals: Container[int]

    def __init__(
        self,
        invocation: Invocation,
        locked: LockedProgram,
        attach: Start,
        recorder: Recorder,
        awaited: list[str],
    ) -> None:
        """Prepare to follow a program. A job first waits for the services in ``awaited``."""
        assert invocation.file_entry is not None
        self._invocation = invocation
        self._entry = invocation.file_entry
        self._locked = locked
        self._attach = attach
        self._recorder = recorder
        self._awaited = awaited

        self._is_job = self._entry.kind == "job"
        self._name = self._entry.name.lower().rpartition("/")[2]
        self._attempt: LockAttempt | None = None
        self._last_line = ""

        self.why_killed = ""
        self._stop: Stop = self.end
        self._stop_signal = 0  # The latest signal that `end` has got, or 0.
        self._is_active = False  # Whether the supervisor was told to start the program.
        self._has_unknown_times = False
        self._program: Program | None = None
        self._error: OSError | None = None  # Why the program could not be started.

    async def follow(self, guard: Guard) -> Program | OSError | int:
        """Wait for the lock, and act like ``Recorder.follow``. After a loss, return its code."""

        def guard_and_keep(program: Program, stop: Stop) -> Stop:
            self._stop = stop
            return guard(program, stop)

        invocation = self._invocation
        async with connect(
            invocation.server, namespace=invocation.namespace, cache_dir=None, report_traffic=False
        ) as self._registry:
            if not self._is_job:
                self._recorder.open()
            try:
                await follow_unregistered(
                    self._begin,
                    invocation.stop_signal,
                    self._recorder.mark_stopping,
                    guard_and_keep,
                    is_job=self._is_job,
                )
            finally:
                loss = await self._finish()

        if not self._is_active:
            return await self._end_wait()
        if loss is not None:
            warn(f"The {self._entry.kind} {self._entry.name} {LOST_LOCK}. {loss.message}")
            await self._recorder.end(LOST_LOCK_CODE, LOST_LOCK)
            return LOST_LOCK_CODE

        if self._program is None:
            assert self._error is not None
            return await self._recorder.record_end(self._error)
        self._program.why_killed = self.why_killed or self._program.why_killed
        return await self._recorder.record_end(self._program)

    async def _finish(self) -> LockLost | None:
        if self._attempt is None:
            await asyncio.to_thread(self._locked.cancel)
            return None
        return await asyncio.to_thread(self._locked.finish, self._attempt)

    async def _end_wait(self) -> int:
        if self._has_unknown_times:
            warn(f"The job {self._entry.name} {_UNKNOWN_TIMES}. Try that command on this machine.")
            self._recorder.open()
            await self._recorder.end(None, _UNKNOWN_TIMES)
            return 1

        if not self._is_job:
            await self._recorder.end(0, "")
        elif self._stop_signal and not self._invocation.is_deployed:
            return shell_exit_code(-self._stop_signal)  # A script must not take it for a success.
        return 0

    # The methods of a `Program`

    @property
    def exit_code(self) -> int:
        return 0 if self._program is None else self._program.exit_code

    @property
    def crash(self) -> str:
        return "" if self._program is None else self._program.crash

    def pass_signals_on(self, but: Container[int]) -> None:
        # A closed terminal must not leave a standby behind, except under nohup.
        hangups = signal.SIGHUP, signal.SIGQUIT
        fatal = [number for number in hangups if signal.getsignal(number) != signal.SIG_IGN]

        def handle(number: int) -> None:
            if number in fatal:
                self._stop(number)
            suspend_at(number)

        self._own_signals = but
        handle_other_signals(but, handle)

    def end(self, number: int) -> None:
        self._stop_signal = number
        self._turn.cancel()
        if self._program is not None:
            self._program.end(number)

    def kill(self) -> None:
        self.end(signal.SIGKILL)

    async def close(self) -> None:
        if self._program is not None:
            await self._program.close()

    def _is_stopping(self) -> bool:
        return self._stop_signal != 0

    async def _begin(self, goes_on: GoesOn) -> Program:
        self._turn = asyncio.create_task(self._await_turn())
        self.ended = asyncio.create_task(self._run(goes_on))
        return self

    async def _run(self, goes_on: GoesOn) -> int:
        await asyncio.wait([self._turn])
        if self._turn.cancelled() or not self._turn.result() or self._is_stopping():
            return 0

        assert self._attempt is not None
        self._is_active = True
        if self._is_job:
            self._recorder.open()
        else:
            warn(f"The worker {self._entry.name} holds its lock, and is now active.")
        self._locked.begin(self._attempt)

        try:
            program = await self._attach(goes_on)
        except OSError as error:
            self._error = error
            return 0

        self._program = program
        program.pass_signals_on(self._own_signals)
        self._recorder.limit.watch(program, self._stop)
        if self._is_stopping():  # The request has arrived during the start.
            program.end(self._stop_signal)
        return await program.ended

    # The wait

    async def _await_turn(self) -> bool:
        """Return True with the lock once the program may start, or False if it must not."""
        claims = await self._claims()
        while True:
            try:
                return await self._try_turn(claims)
            except Skipped as skipped:
                warn(f"The job {self._entry.name} is skipped on this machine. {skipped}")
                return False
            except UnknownTimes:
                self._has_unknown_times = True
                return False
            except KeyChanged, LockLost:  # Another machine may have had the lock meanwhile.
                pass
            except WaypostError as error:
                self._say_waiting(error.message)

            if self._attempt is not None:
                await self._attempt.release()
            await asyncio.sleep(_RETRY_S)

    async def _claims(self) -> Claims | None:
        """Return the claims of a run that a timer has started. Any other run claims no time."""
        confirmation = self._invocation.confirmation
        if not self._is_job or confirmation is None:
            return None
        if await asyncio.to_thread(is_started_by_hand, self._entry.times):
            return None

        key = singleton_key(self._name)
        return Claims(self._registry, key, self._entry.times, self._recorder.run_id, confirmation)

    async def _try_turn(self, claims: Claims | None) -> bool:
        server = self._invocation.server
        if claims is not None:
            await claims.check()
        if self._awaited:
            await wait_for_services(self._awaited, server)
            self._awaited = []

        locks = current_core(self._registry).locks
        holder = holder_name(self._name, self._recorder.run_id)
        attempt = LockAttempt(locks, singleton_key(self._name), LOCK_TTL_S, None, holder)
        loop = asyncio.get_running_loop()

        def on_wait(why: str) -> None:
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(self._say_waiting, why)

        attempt.on_wait = on_wait
        self._attempt = attempt
        await (attempt.acquire() if claims is None else claims.while_due(attempt.acquire()))

        # A deploy may have superseded this version during the wait, or during a partition that has
        # only just ended. As for a job, the check must not wait for another deploy.
        confirmation = self._invocation.confirmation
        if confirmation is not None and not await may_start(confirmation, server, is_job=True):
            return False

        if claims is not None:
            await claims.claim()
        if attempt.loss is not None:
            raise attempt.loss
        return True

    def _say_waiting(self, why: str) -> None:
        activity = "waits for its lock" if self._is_job else "stands by for its lock"
        line = f"The {self._entry.kind} {self._entry.name} {activity}. {why}"
        if line != self._last_line:
            self._last_line = line
            warn(line)
