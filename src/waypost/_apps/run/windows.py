"""Control of the program that ``waypost run -- CMD`` runs on Windows.

Windows has neither ``fork`` nor SIGTERM. The program runs in its own process group, which ignores
Ctrl-C, and receives Ctrl-Break after the drain. A job object takes the place of the supervisor:
Windows kills the program and its descendants when the wrapper exits for any reason.
"""

import asyncio
import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Final

from waypost._base.os.signals import is_ended_by
from waypost._base.os.terminal import warn

assert sys.platform == "win32"

# JOBOBJECT_EXTENDED_LIMIT_INFORMATION in winnt.h, of which only LimitFlags is set.
_EXTENDED_LIMITS: Final = 9
_IS_64_BIT: Final = sys.maxsize > 2**32
_LIMITS_BYTES: Final = 144 if _IS_64_BIT else 112
_FLAGS_OFFSET: Final = 16
_KILL_ON_JOB_CLOSE: Final = 0x2000
_kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.CreateJobObjectW.restype = ctypes.c_void_p
_kernel.GetCurrentProcess.restype = ctypes.c_void_p


class WindowsProgram:
    """A running program. See ``child.Program`` for the methods."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._stop_requests = set[int]()
        self.why_killed = ""
        self.ended = asyncio.create_task(process.wait())

    @property
    def exit_code(self) -> int:
        return self.ended.result()

    @property
    def crash(self) -> str:
        has_obeyed = is_ended_by(self.ended.result(), self._stop_requests)
        if has_obeyed or self.exit_code == 0:
            return ""
        return f"the program exited with code {self.exit_code}"

    def pass_signals_on(self, but: Container[int]) -> None:
        """Do nothing, because Windows has only signals that stop a program."""

    def end(self, number: int) -> None:
        self._stop_requests.add(number)

        try:
            self._process.send_signal(signal.CTRL_BREAK_EVENT)
        except OSError as error:  # For example, there is no console.
            warn(f"Killing the program, because it cannot receive Ctrl-Break ({error}).")
            self.kill()

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()

    async def close(self) -> None:
        self.kill()
        await self.ended


async def start_program(
    command: Sequence[str], env: Mapping[str, str], directory: Path | None
) -> WindowsProgram:
    """Start the program, with ``env`` added to its environment.

    Raises:
        OSError: The program cannot be run.
    """
    end_descendants_at_exit()
    process = await asyncio.create_subprocess_exec(
        _find_executable(command[0], directory),
        *command[1:],
        cwd=directory,
        env={**os.environ, **env},
        creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
    )
    return WindowsProgram(process)


def run_in_foreground(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Run the program and return its exit code, because Windows has no ``exec``.

    Raises:
        OSError: The program cannot be run.
    """
    end_descendants_at_exit()
    for number in signal.SIGINT, signal.SIGBREAK:  # The console also sends them to the program.
        signal.signal(number, lambda _number, _frame: None)

    program = _find_executable(command[0], None)
    exit_code = subprocess.call([program, *command[1:]], env={**os.environ, **env})
    return ctypes.c_int32(exit_code).value


def _find_executable(name: str, directory: Path | None) -> str:
    """Return the path of a program in ``directory`` or on ``$PATH``, or else its plain name."""
    # CreateProcess finds only .exe files, and prefers the directory of this interpreter.
    if directory is not None:
        in_directory = shutil.which(str(directory / name))
        if in_directory:
            return in_directory
    return shutil.which(name) or name


def end_descendants_at_exit() -> None:
    """Join a job that kills its processes when this process, which holds its only handle, exits."""
    job = ctypes.c_void_p(_kernel.CreateJobObjectW(None, None))
    limits = ctypes.create_string_buffer(_LIMITS_BYTES)
    ctypes.c_uint32.from_buffer(limits, _FLAGS_OFFSET).value = _KILL_ON_JOB_CLOSE

    has_joined = (
        job.value is not None
        and _kernel.SetInformationJobObject(job, _EXTENDED_LIMITS, limits, _LIMITS_BYTES)
        and _kernel.AssignProcessToJobObject(job, ctypes.c_void_p(_kernel.GetCurrentProcess()))
    )
    if not has_joined:
        raise ctypes.WinError(ctypes.get_last_error())
