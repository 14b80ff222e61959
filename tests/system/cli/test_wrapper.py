"""Tests for signals and process lifetimes under ``waypost register -- CMD``."""

import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.system.cli.programs import WAYPOST, Running, Terminal, World, eventually, is_alive
from waypost._client.blocking import BlockingRegistry

PROGRAM = """
    import os, signal, socket, sys, time

    port, report, behaviour = int(sys.argv[1]), sys.argv[2], sys.argv[3]
    role = "program"
    workers = []

    def say(*words):
        with open(report, "a") as file:
            print(role, *words, file=file)

    def listener_is_waited_for():
        import select
        return select.select([listener], [], [], 0)[0]

    def told(number, _):
        say(signal.Signals(number).name)
        if number in (signal.SIGTERM, signal.SIGINT):
            for pid in workers:
                os.kill(pid, number)
            for pid in workers:
                os.waitpid(pid, 0)
            os._exit(0)

    for number in signal.valid_signals():
        if number < 32 and number not in (signal.SIGKILL, signal.SIGSTOP, signal.SIGTSTP):
            if number not in (signal.SIGCHLD, signal.SIGCONT):
                signal.signal(number, told)
    if behaviour == "default":
        for name in "SIGHUP", "SIGUSR1", "SIGQUIT":
            signal.signal(getattr(signal, name), signal.SIG_DFL)
    if behaviour == "deaf":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if behaviour == "late":
        while not os.path.exists(report + ".listen"):
            time.sleep(0.02)
    listener = socket.create_server(("127.0.0.1", port))
    if behaviour == "loading":
        say("runs", os.getpid())
        while not listener_is_waited_for():
            time.sleep(0.02)
        time.sleep(0.3)
        say("serves")
    if behaviour == "daemon":
        if os.fork():
            os._exit(0)
        os.setsid()
        if os.fork():
            os._exit(0)
        role = "daemon"
    if behaviour == "workers":
        for _ in range(2):
            if pid := os.fork():
                workers.append(pid)
            else:
                role = "worker"
                workers.clear()  # those are no children of this one
                break
    if behaviour == "orphans":
        for _ in range(5):
            if os.fork() == 0:
                if os.fork() == 0:
                    role = "orphan"
                    say("runs", os.getpid())
                os._exit(0)
            os.wait()
    say("runs", os.getpid())
    while True:
        listener.accept()[0].close()
"""
STOPPED_WHILE_REGISTERING = """
import asyncio, os, runpy, signal
from waypost._client.registration import RegistrationRequest

async def start(request, start=RegistrationRequest._start):
    registration = await start(request)
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(0.05)
    return registration

RegistrationRequest._start = start
runpy.run_module("waypost")
"""
"""The command, with a signal that arrives just before the registry's acknowledgment."""


class Program:
    """A program that says in a file what it is sent."""

    def __init__(self, directory: Path) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = int(listener.getsockname()[1])
        self.script = directory / "program.py"
        self.script.write_text(textwrap.dedent(PROGRAM))
        self.report = directory / "report"

    def command(self, behaviour: str) -> list[str]:
        return [sys.executable, str(self.script), str(self.port), str(self.report), behaviour]

    def arguments(self, name: str, behaviour: str, *options: str) -> list[str]:
        place = ("--host", "127.0.0.1", "--port", str(self.port), "--id", "p1")
        return ["register", name, *place, *options, "--", *self.command(behaviour)]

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


def ready(provider: Running, program: Program, name: str, processes: int = 1) -> None:
    provider.wait_for_error(f"Registered {name}/p1")
    eventually(lambda: len(program.pids()) == processes, "for all of it to run")


@pytest.mark.parametrize("name", ["HUP", "USR1", "USR2", "QUIT", "ALRM", "WINCH", "PWR"])
def test_signals_are_forwarded_and_the_program_stays_registered(
    world: World, server: str, registry: BlockingRegistry, program: Program, name: str
) -> None:
    service = name.lower()
    with world.running(*program.arguments(service, "simple"), server=server) as provider:
        ready(provider, program, service)
        provider.send(getattr(signal, f"SIG{name}"))
        eventually(
            lambda: f"program SIG{name}" in program.output_lines(), "for the program to be told"
        )

        assert ids(registry, service) == ["p1"]
        assert provider.stop().code == 0
    assert not any(map(is_alive, program.pids()))


@pytest.mark.parametrize("name", ["HUP", "USR1", "QUIT"])
def test_a_program_that_a_passed_signal_ends_is_deregistered_and_the_exit_code_says_by_which(
    world: World, server: str, registry: BlockingRegistry, program: Program, name: str
) -> None:
    number = getattr(signal, f"SIG{name}")
    with world.running(*program.arguments("ends", "default"), server=server) as provider:
        ready(provider, program, "ends")
        provider.send(number)

        assert provider.finish().code == 128 + number
    assert ids(registry, "ends") == []
    assert not any(map(is_alive, program.pids()))


@pytest.mark.parametrize("behaviour", ["simple", "workers", "deaf", "daemon"])
def test_a_program_ends_when_its_wrapper_is_killed(
    world: World, server: str, program: Program, behaviour: str
) -> None:
    with world.running(*program.arguments("orphan", behaviour), server=server) as provider:
        ready(provider, program, "orphan", processes=3 if behaviour == "workers" else 1)
        provider.send(signal.SIGKILL)

        eventually(lambda: not any(map(is_alive, program.pids())), "for the program to end")


def test_killing_the_wrapper_ends_a_program_started_by_a_shell(
    world: World, server: str, program: Program
) -> None:
    arguments = program.arguments("shell", "simple")
    command = arguments[arguments.index("--") + 1 :]
    shell = [*arguments[: -len(command)], "sh", "-c", f"{' '.join(command)}; true"]
    with world.running(*shell, server=server) as provider:
        ready(provider, program, "shell")
        provider.send(signal.SIGKILL)

        eventually(lambda: not any(map(is_alive, program.pids())), "for the program to end")


def test_wrapper_and_program_end_when_what_is_between_them_is_killed(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with world.running(*program.arguments("between", "simple"), server=server) as provider:
        ready(provider, program, "between")
        (pid,) = program.pids()
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        assert parent != provider.process.pid
        os.kill(parent, signal.SIGKILL)

        assert provider.finish().code == 128 + signal.SIGKILL
    assert not is_alive(pid)
    assert ids(registry, "between") == []


def test_each_process_of_a_program_hears_a_signal_once(
    world: World, server: str, program: Program
) -> None:
    with world.running(*program.arguments("once", "workers"), server=server) as provider:
        ready(provider, program, "once", processes=3)
        provider.send(signal.SIGHUP)  # what a master does with it is its own matter
        eventually(lambda: "program SIGHUP" in program.output_lines())
        ended = provider.stop()

    assert ended.code == 0
    output = sorted(line for line in program.output_lines() if "runs" not in line)
    assert output == ["program SIGHUP", "program SIGTERM", "worker SIGTERM", "worker SIGTERM"]


def test_ctrl_c_on_a_terminal_is_heard_once_and_after_the_drain(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    def interrupt(terminal: Terminal) -> None:
        eventually(lambda: ids(registry, "keys") == ["p1"] and len(program.pids()) == 3)
        terminal.type("\x03")

    ended = world.on_a_terminal(
        *program.arguments("keys", "workers"), server=server, then=interrupt
    )

    assert ended.code == 0
    assert "Drained" in ended.err
    output = sorted(line for line in program.output_lines() if "runs" not in line)
    assert output == ["program SIGINT", "worker SIGINT", "worker SIGINT"]


def test_signal_during_the_registration_still_drains(
    world: World, server: str, program: Program
) -> None:
    command = [sys.executable, "-c", STOPPED_WHILE_REGISTERING]
    with world.running(
        *program.arguments("early", "simple"), server=server, command=command
    ) as run:
        ended = run.finish()

    assert ended.code == 0
    assert "Drained" in ended.err


def test_a_stopped_job_stops_whole_and_goes_on_whole(
    world: World, server: str, program: Program
) -> None:
    with world.running(*program.arguments("job", "workers"), server=server) as provider:
        ready(provider, program, "job", processes=3)
        everybody = [provider.process.pid, *program.pids()]
        provider.send(signal.SIGTSTP)
        eventually(lambda: {state_of(pid) for pid in everybody} == {"T"}, "for all to stop")
        provider.send(signal.SIGCONT)
        eventually(lambda: "T" not in {state_of(pid) for pid in everybody}, "for all to go on")

        assert provider.stop().code == 0


def test_a_program_that_goes_into_the_background_stays_registered_until_it_ends(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with world.running(*program.arguments("daemon", "daemon"), server=server) as provider:
        ready(provider, program, "daemon")
        (pid,) = program.pids("daemon")
        provider.send(signal.SIGHUP)
        eventually(lambda: "daemon SIGHUP" in program.output_lines(), "for the daemon to be told")
        assert ids(registry, "daemon") == ["p1"]
        ended = provider.stop()

    assert ended.code == 0
    assert "daemon SIGTERM" in program.output_lines()
    assert not is_alive(pid)


def test_a_daemon_that_ends_by_itself_ends_the_wrapper(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with world.running(*program.arguments("gone", "daemon"), server=server) as provider:
        ready(provider, program, "gone")
        os.kill(program.pids("daemon")[0], signal.SIGKILL)

        assert provider.finish().code == 0
    assert ids(registry, "gone") == []


def test_the_signal_that_a_program_ends_by_can_be_named_and_comes_after_the_drain(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    arguments = program.arguments("named", "default", "--stop-signal", "quit")
    for sent in (signal.SIGTERM, signal.SIGQUIT):
        program.report.unlink(missing_ok=True)
        with world.running(*arguments, server=server) as provider:
            ready(provider, program, "named")
            consumer = registry.service("named")
            consumer.ready()
            provider.send(sent)
            ended = provider.finish()

        assert "Drained, confirmed by 1 of 1 watcher" in ended.err
        assert ended.code == 128 + signal.SIGQUIT


def test_orphaned_processes_are_reaped(world: World, server: str, program: Program) -> None:
    arguments = program.arguments("init", "orphans")
    with world.running(*arguments, server=server) as provider:
        ready(provider, program, "init", processes=6)
        orphans = program.pids("orphan")

        eventually(
            lambda: not any(Path(f"/proc/{pid}").exists() for pid in orphans),
            "for the orphans to be let go of",
        )
        assert provider.stop().code == 0


def test_a_program_that_listens_before_it_can_serve_is_registered_when_it_serves(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with (
        registry.watch("loading") as watch,
        world.running(*program.arguments("loading", "loading"), server=server) as provider,
    ):
        assert next(watch).kind == "up"
        assert "program serves" in program.output_lines()
        provider.stop()


def test_a_program_that_is_slow_to_start_is_registered_when_it_has(
    world: World, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with world.running(*program.arguments("late", "late"), server=server) as provider:
        provider.wait_for_error("will be registered once the port is open")
        assert ids(registry, "late") == []
        Path(f"{program.report}.listen").touch()
        ready(provider, program, "late")

        assert provider.stop().code == 0


def test_a_program_goes_on_for_as_long_as_callers_need_to_notice(
    world: World, server: str, program: Program
) -> None:
    arguments = program.arguments("linger", "simple", "--linger", "1h")
    with world.running(*arguments, server=server) as provider:
        ready(provider, program, "linger")
        provider.send(signal.SIGTERM)
        provider.wait_for_error("Drained")
        socket.create_connection(("127.0.0.1", program.port)).close()
        assert "program SIGTERM" not in program.output_lines()

        assert provider.stop().code == 0


def test_as_the_first_process_of_a_container_it_lets_go_of_all_orphans_and_ends_when_told(
    world: World, server: str, program: Program
) -> None:
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    with world.running(
        *program.arguments("init", "simple"),
        server=server,
        command=[*container, "--mount-proc", *WAYPOST],
    ) as outside:
        ready(outside, program, "init")
        (first,) = map(int, _children_of(outside.process.pid))
        enter = ["nsenter", "--target", str(first), "--user", "--preserve-credentials", "--pid"]
        subprocess.run([*enter, "sh", "-c", "sleep 0 & exit"], check=True)

        eventually(
            lambda: len(_children_of(first)) == 1, "for the orphan of another program to be let go"
        )
        os.kill(first, signal.SIGTERM)
        assert outside.finish().code == 0


def _children_of(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
