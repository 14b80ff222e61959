"""A replica under ``waypost up``, which is a process of ``waypost run --file``."""

import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from math import inf
from pathlib import Path
from time import monotonic
from typing import Final

from waypost._apps.file.excerpts import SEARCHED_LINES
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.up.program_output import ProgramOutput
from waypost._apps.up.standby import Standby
from waypost._apps.up.workspace import Workspace
from waypost._base.os import signals
from waypost._base.protocol.native.programs import LOST_LOCK_CODE

# On a terminal, a program such as git would start a pager, which waits for a key forever.
_NO_PAGER: Final = {"PAGER": "cat", "GIT_PAGER": "cat"}


class Replica:
    """One process of a program, which runs once ``start`` has been called."""

    def __init__(
        self, service: str, program: LocalProgram, number: int, workspace: Workspace
    ) -> None:
        self.service = service
        self.program = program
        self._workspace = workspace
        name = service.replace("/", ".")
        self.name = name if program.replicas == 1 else f"{name}-{number}"
        self.instance_id: str = program.options.get("id", self.name)
        self.address = ""  # The program's address, once it is ready.
        self.obstacle = ""  # The reason why the replica is not ready, if one is known.
        self.is_ready = self.is_stopping = False
        self._started_s = self._stopped_s = 0.0
        # The exit code or the negated signal, once `poll` has seen the process end.
        self.status: int | None = None
        self.last_lines = deque[str](maxlen=SEARCHED_LINES)
        self._process: subprocess.Popen[bytes] | Standby | None = None
        self._output: ProgramOutput | None = None
        self._input: int | None = None

        # A waiting interpreter for the replica. Without one, `start` needs a new interpreter.
        self.standby: Standby | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self.status is None

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    @property
    def age_s(self) -> float:
        return monotonic() - self._started_s

    @property
    def has_crashed(self) -> bool:
        """Whether the process has failed. Obeying a stop signal, also a user's, is no failure."""
        if not self.status:
            return False

        signal_name = f"SIG{self.program.options.get('stop_signal', '')}".upper()
        own_signal = getattr(signal, signal_name, signal.SIGTERM)
        return not signals.is_ended_by(self.status, (*signals.STOP, own_signal))

    @property
    def has_lost_lock(self) -> bool:
        """Whether the process is a singleton worker's, and has ended to make way for a new one."""
        is_singleton_worker = self.program.is_singleton and self.program.kind == "worker"
        return is_singleton_worker and self.status == LOST_LOCK_CODE

    @property
    def is_overdue(self) -> bool:
        """Whether ``stop`` was called longer ago than the program's table allows."""
        return self.is_stopping and monotonic() > self._stopped_s + self.program.stop_s

    @property
    def ending(self) -> str:
        """How the process has ended, in words that follow its name, such as "has finished"."""
        if not self.has_crashed:
            if self.is_stopping:
                return "has stopped"
            if self.status:  # The process has obeyed a stop signal from somebody else.
                return "was stopped by a signal"

        # The process has crashed, or has finished by itself with status 0.
        if self.status is not None and self.status < 0:
            return f"was killed by signal {-self.status}"
        if ending := self.program.timeout_ending(self.status, self.age_s):
            return ending
        return f"exited with code {self.status}" if self.status else "has finished"

    def start(self, file: Path, env: Mapping[str, str], output: ProgramOutput) -> None:
        options = ["--id", self.instance_id] if self.program.kind == "service" else []
        if "mtls_port" in self.program.options:
            options += "--mtls-port", "0"  # Only other machines need a fixed one.
        arguments = "run", "--file", str(file), *options, self.program.name

        if self.program.kind == "job":  # A question must fail, because nobody can respond.
            stdin = os.open(os.devnull, os.O_RDONLY)
        else:  # Watchers such as 'tailwindcss --watch' exit at the end of their input.
            stdin, self._input = os.pipe()

        self._output = output
        try:
            env = {**env, **_NO_PAGER} if output.is_terminal else env
            self._process = self._spawn(arguments, env, stdin, output.descriptor)
        finally:
            os.close(stdin)
            os.close(output.descriptor)

        self.status = None
        self._workspace.note(self._process.pid, is_running=True)
        self._started_s = monotonic()

    def poll(self) -> bool:
        """Return True, only once, when the process has ended. Call this method regularly."""
        if self._output is not None:
            self._output.refresh()

        if self._process is None or not self.is_running or self._process.poll() is None:
            return False

        self.status = self._process.returncode
        self._workspace.note(self._process.pid, is_running=False)
        return True

    def stop(self) -> None:
        """Let ``waypost run`` drain the instance, and stop the program.

        Raises:
            OSError: The signal cannot be sent. On Windows, there may be no console.
        """
        if self._process is not None and not self.is_stopping:
            self.is_stopping = True
            self.obstacle = ""
            self._stopped_s = monotonic()
            self._process.send_signal(getattr(signal, "CTRL_BREAK_EVENT", signal.SIGTERM))

    def kill(self) -> None:
        if self._process is not None:
            self.is_stopping = True
            self._stopped_s = inf  # A killed process is never overdue.
            self._process.kill()

    def wait_for_output(self, timeout_s: float) -> None:
        """Wait until the program and its descendants have closed their output."""
        if self._output is not None:
            self._output.wait(timeout_s)

    def close(self) -> None:
        """Release the resources of a replica that has ended, or will never start."""
        if self._input is not None:
            os.close(self._input)
        if self.standby is not None and self._process is None:
            self.standby.discard()
        self._input = self.standby = None

    def _spawn(
        self, arguments: Sequence[str], env: Mapping[str, str], stdin: int, output: int
    ) -> subprocess.Popen[bytes] | Standby:
        if self.standby is not None:
            self.standby.run(arguments, env, (stdin, output, output))
            return self.standby

        return subprocess.Popen(
            [sys.executable, "-P", "-m", "waypost", *arguments],
            env=env,
            stdin=stdin,
            stdout=output,
            stderr=output,
            # Ctrl-C must reach only 'waypost up', which stops the callers first.
            start_new_session=True,
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
        )
