"""Tests for signals and process lifetimes under ``waypost run -- CMD``."""

import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import WAYPOST, Cli, Process, is_alive
from tests.support.terminal import start_on_terminal
from tests.support.waiting import poll_until
from waypost._client.blocking import BlockingRegistry

PROGRAM = """
    import os, select, signal, socket, sys, time

    port, report, behavior = int(sys.argv[1]), sys.argv[2], sys.argv[3]
    role = "program"
    workers = []

    def record(*words):
        with open(report, "a") as file:
            print(role, *words, file=file)

    def has_pending_connection():
        return select.select([listener], [], [], 0)[0]

    def handle(number, _):
        record(signal.Signals(number).name)
        if number in (signal.SIGTERM, signal.SIGINT):
            for pid in workers:
                os.kill(pid, number)
            for pid in workers:
                os.waitpid(pid, 0)
            os._exit(0)

    for number in signal.valid_signals():
        if number < 32 and number not in (signal.SIGKILL, signal.SIGSTOP, signal.SIGTSTP):
            if number not in (signal.SIGCHLD, signal.SIGCONT):
                signal.signal(number, handle)
    if behavior == "default":
        for name in "SIGHUP", "SIGUSR1", "SIGQUIT":
            signal.signal(getattr(signal, name), signal.SIG_DFL)
    if behavior == "ignores-sigterm":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if behavior == "late":
        while not os.path.exists(report + ".listen"):
            time.sleep(0.02)
    listener = socket.create_server(("127.0.0.1", port))
    if behavior == "loading":
        record("runs", os.getpid())
        while not has_pending_connection():
            time.sleep(0.02)
        time.sleep(0.3)  # It is still loading, so it must not be registered yet.
        record("serves")
    if behavior == "daemon":
        if os.fork():
            os._exit(0)
        os.setsid()
        if os.fork():
            os._exit(0)
        role = "daemon"
    if behavior == "workers":
        for _ in range(2):
            if pid := os.fork():
                workers.append(pid)
            else:
                role = "worker"
                workers.clear()  # They are siblings of this process.
                break
    if behavior == "orphans":
        for _ in range(5):
            if os.fork() == 0:
                if os.fork() == 0:
                    role = "orphan"
                    record("runs", os.getpid())
                os._exit(0)
            os.wait()
    record("runs", os.getpid())
    while True:
        listener.accept()[0].close()
"""
STOPPED_WHILE_REGISTERING = """
import asyncio, os, runpy, signal
from waypost._client.provider.registration import RegistrationRequest

async def start(request, start=RegistrationRequest._start):
    registration = await start(request)
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(0.05)  # A slow acknowledgment, during which the signal is handled.
    return registration

RegistrationRequest._start = start
runpy.run_module("waypost")
"""
"""The command, with a signal that arrives just before the registry's acknowledgment."""


class Program:
    """A server to wrap. Its processes write their pids and their signals to a file."""

    def __init__(self, directory: Path) -> None:
        self.port = free_port()
        self.script = directory / "program.py"
        self.script.write_text(textwrap.dedent(PROGRAM))
        self.report = directory / "report"

    def command(self, behavior: str) -> list[str]:
        return [sys.executable, str(self.script), str(self.port), str(self.report), behavior]

    def arguments(self, name: str, behavior: str, *options: str) -> list[str]:
        place = ("--host", "127.0.0.1", "--port", str(self.port), "--id", "p1")
        return ["run", name, *place, *options, "--", *self.command(behavior)]

    def output_lines(self) -> list[str]:
        return self.report.read_text().splitlines() if self.report.exists() else []

    def pids(self, role: str = "") -> list[int]:
        lines = [line.split() for line in self.output_lines()]
        return [int(line[2]) for line in lines if line[1] == "runs" and role in ("", line[0])]


@pytest.fixture
def program(tmp_path: Path) -> Program:
    return Program(tmp_path)


def ids(registry: BlockingRegistry, service: str) -> list[str]:
    return [record.instance.id for record in registry.resolve(service, health="any").records]


def state_of(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def wait_for_program(provider: Process, program: Program, name: str, processes: int = 1) -> None:
    provider.wait_for_stderr(f"Waypost registered {name}/p1")
    poll_until(lambda: len(program.pids()) == processes, "all processes of the program run")


@pytest.mark.parametrize("name", ["HUP", "USR1", "USR2", "QUIT", "ALRM", "WINCH", "PWR"])
def test_forwarded_signal_keeps_the_program_registered(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program, name: str
) -> None:
    service = name.lower()
    with cli.start(*program.arguments(service, "simple"), server=server) as provider:
        wait_for_program(provider, program, service)
        provider.send_signal(getattr(signal, f"SIG{name}"))
        poll_until(
            lambda: f"program SIG{name}" in program.output_lines(),
            "the program has received the signal",
        )

        assert ids(registry, service) == ["p1"]
        assert provider.stop().code == 0
    assert not any(map(is_alive, program.pids()))


def test_exit_code_survives_an_ignored_sigchld(cli: Cli, server: str) -> None:
    ignoring = "env", "--ignore-signal=CHLD", *WAYPOST

    assert cli.spawn("run", "brief", "--", "false", server=server, command=ignoring).code == 1


@pytest.mark.parametrize("name", ["HUP", "USR1", "QUIT"])
def test_fatal_signal_deregisters_and_sets_the_exit_code(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program, name: str
) -> None:
    number = getattr(signal, f"SIG{name}")
    with cli.start(*program.arguments("ends", "default"), server=server) as provider:
        wait_for_program(provider, program, "ends")
        provider.send_signal(number)

        assert provider.wait().code == -number
    assert ids(registry, "ends") == []
    last = json.loads(cli.run("history", "ends", "--limit", "1", server=server).out)
    killed = f"crashed: the program was killed by signal {number} (SIGUSR1)"
    assert last["instance"]["why"] == (killed if name == "USR1" else "deregistered")
    assert not any(map(is_alive, program.pids()))


@pytest.mark.parametrize("behavior", ["simple", "workers", "ignores-sigterm", "daemon"])
def test_killing_the_wrapper_ends_the_program(
    cli: Cli, server: str, program: Program, behavior: str
) -> None:
    with cli.start(*program.arguments("orphan", behavior), server=server) as provider:
        wait_for_program(provider, program, "orphan", processes=3 if behavior == "workers" else 1)
        provider.send_signal(signal.SIGKILL)

        poll_until(lambda: not any(map(is_alive, program.pids())), "the program has exited")


def test_killing_the_wrapper_ends_a_program_started_by_a_shell(
    cli: Cli, server: str, program: Program
) -> None:
    arguments = program.arguments("shell", "simple")
    command = arguments[arguments.index("--") + 1 :]
    shell = [*arguments[: -len(command)], "sh", "-c", f"{' '.join(command)}; true"]
    with cli.start(*shell, server=server) as provider:
        wait_for_program(provider, program, "shell")
        provider.send_signal(signal.SIGKILL)

        poll_until(lambda: not any(map(is_alive, program.pids())), "the program has exited")


def test_killing_the_supervisor_ends_wrapper_and_program(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("between", "simple"), server=server) as provider:
        wait_for_program(provider, program, "between")
        (pid,) = program.pids()
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        assert parent != provider.pid
        os.kill(parent, signal.SIGKILL)

        assert provider.wait().code == -signal.SIGKILL
    assert not is_alive(pid)
    assert ids(registry, "between") == []


def test_each_process_receives_a_signal_once(cli: Cli, server: str, program: Program) -> None:
    with cli.start(*program.arguments("once", "workers"), server=server) as provider:
        wait_for_program(provider, program, "once", processes=3)
        provider.send_signal(signal.SIGHUP)  # Only the master receives it.
        poll_until(
            lambda: "program SIGHUP" in program.output_lines(), "the program has received SIGHUP"
        )
        result = provider.stop()

    assert result.code == 0
    output = sorted(line for line in program.output_lines() if "runs" not in line)
    assert output == ["program SIGHUP", "program SIGTERM", "worker SIGTERM", "worker SIGTERM"]


def test_ctrl_c_is_delivered_once_after_the_drain(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with start_on_terminal(cli, *program.arguments("keys", "workers"), server=server) as terminal:
        terminal.wait_for_stderr("Waypost registered keys/p1")
        poll_until(lambda: len(program.pids()) == 3, "the workers run")
        terminal.type("\x03")
        result = terminal.wait()

    assert result.code == 0
    assert "Drained" in result.err
    output = sorted(line for line in program.output_lines() if "runs" not in line)
    # As in any terminal, a worker also receives the signal directly.
    assert output[:3] == ["program SIGINT", "worker SIGINT", "worker SIGINT"]


def test_ctrl_c_reaches_the_child_of_a_launcher(cli: Cli, server: str, program: Program) -> None:
    command = "sh", "-c", 'trap : INT; "$@"; exit 7', "sh", *program.command("simple")
    with start_on_terminal(cli, "run", "launched", "--", *command, server=server) as terminal:
        poll_until(program.pids, "the program runs")
        terminal.type("\x03")

        assert terminal.wait().code == 7


def test_program_reads_the_terminal_and_returns_it(cli: Cli, server: str) -> None:
    shell = "sh", "-c", '"$@"; read line; echo "shell $line" >&2', "sh"
    command = "run", "reader", "--", "sh", "-c", 'echo "program $(head -n 1)" >&2'
    with start_on_terminal(cli, *command, server=server, at=shell) as terminal:
        terminal.type("one\ntwo\n")

        assert {"program one", "shell two"} <= set(terminal.wait().err.splitlines())


def test_signal_during_the_registration_still_drains(
    cli: Cli, server: str, program: Program
) -> None:
    command = [sys.executable, "-c", STOPPED_WHILE_REGISTERING]
    with cli.start(*program.arguments("early", "simple"), server=server, command=command) as run:
        result = run.wait()

    assert result.code == 0
    assert "Drained" in result.err


def test_job_control_stops_and_continues_all_processes(
    cli: Cli, server: str, program: Program
) -> None:
    with cli.start(*program.arguments("job", "workers"), server=server) as provider:
        wait_for_program(provider, program, "job", processes=3)
        pids = [provider.pid, *program.pids()]
        provider.send_signal(signal.SIGTSTP)
        poll_until(lambda: {state_of(pid) for pid in pids} == {"T"}, "all processes are stopped")
        provider.send_signal(signal.SIGCONT)
        poll_until(lambda: "T" not in {state_of(pid) for pid in pids}, "all processes continue")

        assert provider.stop().code == 0


def test_daemon_stays_registered_until_it_exits(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("daemon", "daemon"), server=server) as provider:
        wait_for_program(provider, program, "daemon")
        (pid,) = program.pids("daemon")
        provider.send_signal(signal.SIGHUP)
        poll_until(
            lambda: "daemon SIGHUP" in program.output_lines(), "the daemon has received SIGHUP"
        )
        assert ids(registry, "daemon") == ["p1"]
        result = provider.stop()

    assert result.code == 0
    assert "daemon SIGTERM" in program.output_lines()
    assert not is_alive(pid)


def test_daemon_exit_ends_the_wrapper(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("gone", "daemon"), server=server) as provider:
        wait_for_program(provider, program, "gone")
        os.kill(program.pids("daemon")[0], signal.SIGKILL)

        assert provider.wait().code == 0
    assert ids(registry, "gone") == []


def test_stop_signal_option_is_sent_after_the_drain(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    arguments = program.arguments("named", "default", "--stop-signal", "quit")
    for sent in (signal.SIGTERM, signal.SIGQUIT):
        program.report.unlink(missing_ok=True)
        with cli.start(*arguments, server=server) as provider:
            wait_for_program(provider, program, "named")
            consumer = registry.service("named")
            consumer.ready()
            with registry.register("named", port=9):
                provider.send_signal(sent)
                result = provider.wait()

        assert "Drained, confirmed by 1 of 1 watcher" in result.err
        assert result.code == -signal.SIGQUIT


def test_orphaned_processes_are_reaped(cli: Cli, server: str, program: Program) -> None:
    arguments = program.arguments("init", "orphans")
    with cli.start(*arguments, server=server) as provider:
        wait_for_program(provider, program, "init", processes=6)
        orphans = program.pids("orphan")

        poll_until(
            lambda: not any(Path(f"/proc/{pid}").exists() for pid in orphans),
            "the orphans are reaped",
        )
        assert provider.stop().code == 0


def test_listening_program_is_registered_once_it_accepts(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with (
        registry.watch("loading") as watch,
        cli.start(*program.arguments("loading", "loading"), server=server) as provider,
    ):
        assert next(watch).kind == "up"
        assert "program serves" in program.output_lines()
        provider.stop()


def test_slow_program_is_registered_once_it_listens(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("late", "late"), server=server) as provider:
        provider.wait_for_stderr("because nothing accepts connections")
        assert ids(registry, "late") == []
        Path(f"{program.report}.listen").touch()
        wait_for_program(provider, program, "late")

        assert provider.stop().code == 0


def test_last_instance_does_not_wait_for_consumers(cli: Cli, server: str, program: Program) -> None:
    with cli.start(*program.arguments("last", "simple"), server=server) as provider:
        wait_for_program(provider, program, "last")

        assert "Drained at once" in provider.stop().err


def test_program_keeps_serving_during_linger(cli: Cli, server: str, program: Program) -> None:
    arguments = program.arguments("linger", "simple", "--linger", "1h")
    with cli.start(*arguments, server=server) as provider:
        wait_for_program(provider, program, "linger")
        provider.send_signal(signal.SIGTERM)
        provider.wait_for_stderr("Drained")
        socket.create_connection(("127.0.0.1", program.port)).close()
        assert "program SIGTERM" not in program.output_lines()

        assert provider.stop().code == 0


def test_wrapper_as_pid_1_reaps_orphans_and_stops(cli: Cli, server: str, program: Program) -> None:
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    with cli.start(
        *program.arguments("init", "simple"),
        server=server,
        command=[*container, "--mount-proc", *WAYPOST],
    ) as outside:
        wait_for_program(outside, program, "init")
        (first,) = map(int, _children_of(outside.pid))
        enter = ["nsenter", "--target", str(first), "--user", "--preserve-credentials", "--pid"]
        subprocess.run([*enter, "sh", "-c", "sleep 0 & exit"], check=True)

        poll_until(lambda: len(_children_of(first)) == 1, "the other program's orphan is reaped")
        os.kill(first, signal.SIGTERM)
        assert outside.wait().code == 0


@pytest.mark.parametrize(
    ("reaction", "code"),
    [("signal.raise_signal(15)", 0), ("signal.raise_signal(9)", 137), ("os._exit(143)", 143)],
)
def test_wrapper_as_pid_1_exits_with_0_only_if_its_signal_ends_the_program(
    cli: Cli, server: str, reaction: str, code: int
) -> None:
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    port = free_port()
    script = f"""
        import os, signal, socket, threading
        signal.pthread_sigmask(signal.SIG_BLOCK, [15])
        listener = socket.create_server(("127.0.0.1", {port}))
        threading.Thread(target=lambda: list(iter(listener.accept, None))).start()
        signal.sigwait([15])
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [15])
        {reaction}
    """
    with cli.start(
        *("run", f"init-{code}", "--host", "127.0.0.1", "--port", str(port)),
        *("--", sys.executable, "-c", textwrap.dedent(script)),
        server=server,
        command=[*container, "--mount-proc", *WAYPOST],
    ) as outside:
        outside.wait_for_stderr("Waypost registered")
        os.kill(int(_children_of(outside.pid)[0]), signal.SIGTERM)

        assert outside.wait().code == code


def _children_of(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
