"""The output of ``waypost run`` under systemd, with a socket in place of the journal."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import TIMEOUT_S, poll_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has systemd.")


@contextmanager
def _running(script: str, folder: Path) -> Generator[tuple[subprocess.Popen[bytes], socket.socket]]:
    """Yield ``waypost run`` with a shell script, and the journal's end of its output."""
    journal, output = socket.socketpair()
    journal.settimeout(TIMEOUT_S)
    status = os.fstat(output.fileno())
    env = {**os.environ, "JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
    env |= {"WAYPOST": "127.0.0.1:1", "API": "http://api.waypost"}
    command = sys.executable, "-m", "waypost", "run", "--upstream", "API", "--", "sh", "-ec", script

    with (
        journal,
        output,
        subprocess.Popen(command, stdout=output, stderr=output, env=env, cwd=folder) as process,
    ):
        output.close()
        try:
            yield process, journal
        finally:
            process.kill()


def test_program_that_is_killed_loses_no_line(tmp_path: Path) -> None:
    script = "seq 100000 >/dev/stdout; echo 100001 >/dev/stderr; kill -9 $$"

    with _running(script, tmp_path) as (process, journal), journal.makefile() as lines:
        numbers = [int(line) for line in lines if line[0].isdigit()]

        assert process.wait(TIMEOUT_S) == -signal.SIGKILL
    assert numbers == list(range(1, 100002))


def test_stranger_that_keeps_the_pipe_does_not_delay_the_end(tmp_path: Path) -> None:
    with _running("echo pid $$; exec sleep 600", tmp_path) as (process, journal):
        with journal.makefile() as lines:
            pid = next(int(line.split()[1]) for line in lines if line.startswith("pid "))

        with Path(f"/proc/{pid}/fd/1").open("w"):
            os.kill(pid, signal.SIGKILL)
            assert process.wait(TIMEOUT_S) == -signal.SIGKILL


def test_signal_arrives_while_the_journal_takes_nothing(tmp_path: Path) -> None:
    script = "trap 'touch stopped' TERM; yes & echo $! >pid; wait"

    def is_held_back() -> bool:
        pid = (tmp_path / "pid").read_text().strip() if (tmp_path / "pid").exists() else ""
        return bool(pid) and "pipe_write" in Path(f"/proc/{pid}/wchan").read_text()

    with _running(script, tmp_path) as (process, _journal):
        poll_until(is_held_back)
        process.terminate()

        poll_until((tmp_path / "stopped").exists)


def test_program_outlives_the_journal(tmp_path: Path) -> None:
    script = "echo begun; until [ -e closed ]; do sleep 0.01; done; seq 100000; touch done"

    with _running(script, tmp_path) as (_process, journal):
        with journal.makefile() as lines:
            assert "begun\n" in lines
        journal.close()
        (tmp_path / "closed").touch()

        poll_until((tmp_path / "done").exists)
