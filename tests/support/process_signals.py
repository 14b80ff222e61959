"""Helpers that pause a process with a signal, wait until it has stopped, and resume it."""

import os
import signal


def pause_process(pid: int) -> None:
    """Stop a child, and return once no thread of it runs any more.

    A signal only asks for that: on a busy machine other threads go on for a while, and answer.
    """
    os.kill(pid, signal.SIGSTOP)
    state = os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    assert state is not None
    assert state.si_code == os.CLD_STOPPED, "it has ended"


def resume_process(pid: int) -> None:
    """Let it run again."""
    os.kill(pid, signal.SIGCONT)
