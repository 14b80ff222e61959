"""Tests for the processes of ``waypost up``: their input, their output, their start and stop."""

import os
import pty
import shutil
import signal
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.processes import WAYPOST, Cli, Process, is_alive, run_process
from tests.support.waiting import poll_until

PROGRAM = """
import os, signal, socket, sys, time

def stop(number, _frame):
    print("got", signal.Signals(number).name)
    time.sleep(float(sys.argv[1]))
    sys.exit(128 + number)

for number in signal.SIGTERM, signal.SIGUSR1:
    signal.signal(number, stop)
listener = socket.create_server(("127.0.0.1", int(os.environ.get("PORT", 0))))
print("running")
while True:
    listener.accept()[0].close()
"""
"""Like a JVM, it exits with 128 + N after the signal N. Its argument is the time for that."""
Up = Callable[..., Process]


@pytest.fixture
def up(cli: Cli) -> Iterator[Up]:
    """Return a function that writes the file, and starts the command."""
    (cli.directory / "program.py").write_text(PROGRAM)
    cli.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{cli.env['PATH']}"

    def start(text: str, **options: Any) -> Process:
        (file := cli.directory / "services.toml").write_text(text)
        return stack.enter_context(cli.start("up", str(file), **options))

    with ExitStack() as stack:
        yield start


class _OnTerminal(Process):
    """A ``waypost up`` whose stderr is a terminal with 30 rows and 100 columns."""

    def __init__(self, cli: Cli, text: str) -> None:
        (file := cli.directory / "services.toml").write_text(text)
        self.terminal, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (30, 100))
        super().__init__([*WAYPOST, "up", file], env=cli.env, stderr=theirs)
        os.close(theirs)
        self._collect(open(self.terminal, "rb", buffering=0), self._err)  # noqa: SIM115


def _pids(process: Process) -> dict[str, int]:
    return {each["name"]: each["pid"] for each in process.wait_for_event("ready")["replicas"]}


def _wait_until_running(process: Process, count: int) -> None:
    process.wait_for_event("ready")
    process.expect(lambda: process.err.count("| running") == count, "all programs run")


@pytest.mark.parametrize("name", ["TERM", "usr1"])
def test_exit_code_of_the_stop_signal_is_no_crash(up: Up, name: str) -> None:
    table = f'command = "python program.py 0"\nstop_signal = "{name}"'
    process = up(f"[services.a.run]\n{table}\n[services.b.run]\n{table}\n[workers.c]\n{table}")
    _wait_until_running(process, 3)

    os.kill(_pids(process)["a"], signal.SIGTERM)
    process.wait_for_stderr("a was stopped by a signal")
    result = process.stop()

    assert (result.code, result.err.count(f"got SIG{name.upper()}")) == (0, 3), result
    assert "b has stopped." in result.err
    assert "c has stopped." in result.err
    assert "Deregistered, because" not in result.err


def test_each_program_has_its_own_drain(up: Up) -> None:
    process = up("""
        [services.db.run]
        command = "python program.py 0"
        drain = "1s"
        [workers.slow]
        command = "python program.py 8"
        calls = ["db"]
        [workers.stuck]
        command = "python program.py 1000"
        drain = "100ms"
    """)
    _wait_until_running(process, 3)

    err = process.stop().err

    assert err.count("Killing") == 1
    assert "Killing stuck, because it has not stopped within its drain of 0.1s." in err
    assert err.index("stuck was killed") < err.index("slow has stopped") < err.index("db has stop")


@pytest.mark.parametrize(
    "command", [["ruby", "-e", "puts 'hello'; sleep"], ["perl", "-le", "print 'hello'; sleep"]]
)
def test_buffering_program_writes_at_once_on_a_terminal(cli: Cli, command: list[str]) -> None:
    if not shutil.which(command[0]):
        pytest.skip(f"{command[0]} is not installed.")
    with _OnTerminal(cli, f"[workers.a]\ncommand = {command}") as process:
        process.wait_for_stderr("| hello\n")

        assert "a has stopped." in process.stop().err


def test_terminal_has_the_remaining_width_and_follows_the_window(cli: Cli) -> None:
    script = "while sleep 0.1; do stty size <&1; done"
    with _OnTerminal(cli, f'[workers.a]\ncommand = ["sh", "-c", "{script}"]') as process:
        process.wait_for_stderr("| 30 90\n")

        termios.tcsetwinsize(process.terminal, (20, 70))

        process.wait_for_stderr("| 20 60\n")


def test_terminal_shows_colors_and_unfinished_lines(cli: Cli) -> None:
    (cli.directory / "draw.sh").write_text(r"""
        printf '\033[2J\033[H\033[31mred\n1%%\r2%%'
        until [ -e go ]; do sleep 0.1; done
        printf '\nnext\n'
        cat
    """)
    with _OnTerminal(cli, '[workers.a]\ncommand = "sh draw.sh"') as process:
        process.wait_for_stderr("| 2%\n")
        (cli.directory / "go").touch()
        process.wait_for_stderr("| next\n")

        err = process.stop().err

    assert "| \x1b[31mred\x1b[0m\n" in err
    assert [each for each in ("\x1b[2J", "\x1b[H", "1%", "| \n") if each in err] == []


def test_input_stays_open_except_for_a_job(up: Up) -> None:
    process = up("""
        [workers.watcher]
        command = ["sh", "-c", "test -t 1 || echo running; cat; echo closed"]
        [jobs.question]
        command = ["sh", "-c", "read reply || printf 'no reply'"]
    """)
    _wait_until_running(process, 1)
    process.wait_for_stderr("| no reply\n")

    err = process.stop().err

    assert "watcher has stopped" in err
    assert "closed" not in err.partition("Stopping the")[0]


def test_ps_shows_each_replica_with_its_own_arguments(up: Up, cli: Cli) -> None:
    process = up('[services.a.run]\ncommand = "python program.py 0"\nreplicas = 2')

    for name, pid in _pids(process).items():
        shown = " ".join(psutil.Process(pid).cmdline()).strip()
        assert shown == f"waypost run --file {cli.directory / 'services.toml'} --id {name} a"


def test_program_inherits_nothing_from_the_command(up: Up, cli: Cli) -> None:
    (cli.directory / "state.py").write_text(
        "import os, signal\n"
        "print(os.listdir('/proc/self/fd'), signal.getsignal(2), os.environ.get('WAYPOST_VERSION'))"
    )
    background = "sh", "-c", 'trap "" INT; exec "$@" 7</dev/null', "sh", *WAYPOST
    table = '[jobs.a]\ncommand = "python state.py"\nreplicas = 2'

    err = up(table, command=background, env={"WAYPOST_VERSION": "1"}).wait().err

    assert err.count("['0', '1', '2', '3'] <built-in function default_int_handler> None") == 2


def test_replica_ends_without_output_of_its_own(up: Up) -> None:
    process = up("""
        [services.web.run]
        command = "python program.py 0"
        [jobs.quiet]
        command = "true"
    """)
    process.wait_for_stderr("quiet has finished.")

    assert [each for each in process.stop().err.splitlines() if each.startswith("quiet")] == []


def test_access_log_applies_only_to_its_program(up: Up) -> None:
    call = """command = ["python", "-c", "import urllib.request as r; r.urlopen('$URL/$NAME')"]"""
    process = up(f"""
        [services.web.run]
        command = "python -m http.server -b 127.0.0.1 $PORT"
        [jobs.logged]\n{call}\nupstreams.URL = "http://web.waypost"\nenv.NAME = "?"
        access_log = true
        [jobs.quiet]\n{call}\nupstreams.URL = "http://web.waypost"\nenv.NAME = "?"
    """)
    process.expect(lambda: process.err.count('"GET /') == 2, "both jobs have called")

    lines = process.stop().err.splitlines()

    assert [each.split()[0] for each in lines if "attempts=" in each] == ["logged"]


def test_shared_modules_read_no_other_variable_at_their_import() -> None:
    """A forked replica would keep the value of ``waypost up``. See ``access_log.read_variable``."""
    code = """if True:
        import os
        get = type(os.environ).__getitem__
        type(os.environ).__getitem__ = lambda self, name: print(name) or get(self, name)
        import waypost._cli.up.command
    """
    names = run_process([sys.executable, "-c", code]).out.split()

    assert {e for e in names if e.startswith("WAYPOST") or e == "PORT"} == {"WAYPOST_ACCESS_LOG"}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_replica_that_has_not_started_ends_with_the_command(up: Up, number: int) -> None:
    process = up("""
        [services.db.run]
        command = ["sh", "-c", "echo running; exec cat"]
        [workers.mail]
        command = "cat"
        calls = ["db"]
    """)
    process.wait_for_stderr("| running")
    children = psutil.Process(process.pid).children()
    (waiting,) = (each.pid for each in children if "mail has not" in " ".join(each.cmdline()))

    process.send_signal(number)

    poll_until(lambda: not is_alive(waiting), "the waiting process has ended")


def test_command_with_another_thread_starts_new_interpreters(up: Up) -> None:
    code = (
        "import sys, threading; from waypost._cli.main import main; "
        "threading.Thread(target=threading.Event().wait, daemon=True).start(); sys.exit(main())"
    )
    table = '[services.a.run]\ncommand = "python program.py 0"'
    process = up(table, command=[sys.executable, "-c", code])

    assert psutil.Process(_pids(process)["a"]).cmdline()[1:4] == ["-P", "-m", "waypost"]
    assert process.stop().code == 0


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks in advance.")
@pytest.mark.parametrize("is_ready", [True, False])
def test_forked_command_has_the_terminal_and_obeys_ctrl_c(cli: Cli, is_ready: bool) -> None:
    job = "echo running" if is_ready else "echo running; sleep 60"
    (file := cli.directory / "services.toml").write_text(f"[jobs.a]\ncommand = \"sh -c '{job}'\"")
    script = "read line </dev/tty; echo got $line; exec sleep 60"
    terminal, theirs = pty.openpty()
    command = ["setsid", "--ctty", *WAYPOST, "up", str(file), "--", "sh", "-c", script]

    with Process(command, env=cli.env, stdin=theirs) as process, open(terminal, "wb", 0) as keys:
        os.close(theirs)
        process.wait_for_stderr("| running")
        if is_ready:
            keys.write(b"yes\n")
            process.wait_for_stdout("got yes")
        keys.write(b"\x03")
        result = process.wait()

    assert result.code == (130 if is_ready else 1)
    assert "Traceback" not in result.err
