"""Tests for how ``waypost run`` starts a program, and for who registers it."""

import os
import shlex
import signal
import sys
import venv
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli, Process
from waypost._client.blocking import BlockingRegistry

HOOKED = """
import os, sys, uvicorn
from starlette.applications import Starlette

print(os.getpid(), flush=True)
uvicorn.run(Starlette(), port=int(sys.argv[1]))
"""
UNHOOKED = """
import socket, sys

listeners = [socket.create_server(("127.0.0.2", int(port))) for port in sys.argv[1:]]
while True:
    listeners[0].accept()
"""
MIXED = """
import socket, sys
from aiohttp import web

listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
web.run_app(web.Application(), host="127.0.0.1", port=0)
"""


def test_program_without_a_name_replaces_the_command(cli: Cli) -> None:
    with cli.start("run", "--", "sh", "-c", "echo $$; kill -PIPE $$") as process:
        result = process.wait()

    assert (result.code, int(result.out), result.err) == (-signal.SIGPIPE, process.pid, "")


def test_own_sitecustomize_runs_and_nothing_heavy_is_imported(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("OWN = 1")
    env = {"PYTHONPATH": f"{tmp_path}:{cli.env.get('PYTHONPATH', '')}"}
    code = "import sitecustomize, sys; print(sitecustomize.OWN, *sys.modules)"
    result = cli.spawn("run", "web", "--check", "tcp", "--", sys.executable, "-c", code, env=env)

    assert {"waypost", "asyncio", "ssl"} & set(result.out.split()) == {"waypost"}


@pytest.mark.parametrize("has_launcher", [False, True])
def test_hook_registers_instead_of_the_wrapper(
    cli: Cli, server: str, registry: BlockingRegistry, has_launcher: bool
) -> None:
    name, command = f"hooked{has_launcher:d}", [sys.executable, "-c", HOOKED, str(free_port())]
    if has_launcher:
        command = ["sh", "-c", f"{shlex.join(command)}; true"]
    options = "--tag", "a", "--version", "2"
    with (
        registry.watch(name) as watch,
        cli.start("run", name, *options, "--", *command, server=server) as process,
    ):
        instance = next(watch).record.instance
        process.wait_for_stderr("Waypost registered")
        result = process.stop()

        assert next(watch).record.health == "draining"
    assert (instance.tags, instance.version) == (("a",), "2")
    assert "Registered" not in result.err
    assert (int(result.out.split()[0]) != process.pid) == has_launcher


@pytest.mark.parametrize(("flag", "warning"), [("-u", "cannot load Waypost"), ("-I", "With -I")])
def test_python_without_waypost_warns_once_and_is_registered(
    cli: Cli, server: str, tmp_path: Path, flag: str, warning: str
) -> None:
    venv.create(tmp_path / "empty", symlinks=True)
    (packages,) = tmp_path.glob("empty/lib/*/site-packages")  # PYTHONPATH may include Waypost.
    (packages / "hide.pth").write_text("import sys; sys.modules['waypost'] = None")
    port = free_port()
    command = str(tmp_path / "empty/bin/python"), flag, "-c", UNHOOKED, str(port)
    with cli.start("run", "bare", "--linger", "0", "--", *command, server=server) as process:
        process.wait_for_stderr(f"at 127.0.0.2:{port} ")

        assert process.stop().err.count(warning) == 1


def test_program_that_no_hook_registers_gets_a_warning(cli: Cli, server: str) -> None:
    def start(*command: str) -> Process:
        port = str(free_port())
        return cli.start("run", "missed", "--port", port, "--", *command, port, server=server)

    false_match = f"if False: import uvicorn; uvicorn.run()\n{UNHOOKED}"
    with (  # The programs run together, because each warning takes 10 s.
        start(sys.executable, "-c", false_match) as replaced,
        start(sys.executable, "-c", MIXED) as other_port,
    ):
        for process in replaced, other_port:
            process.wait_for_stderr("no hook has found its server")


@pytest.mark.parametrize("program", [HOOKED, UNHOOKED], ids=["hook", "wrapper"])
def test_helper_server_does_not_take_the_name(
    cli: Cli, server: str, registry: BlockingRegistry, program: str
) -> None:
    port, helper = free_port(), [sys.executable, "-c", HOOKED, str(free_port())]
    setup = (
        "import os, signal, subprocess\n"
        "signal.signal(signal.SIGUSR1, lambda *_: subprocess.Popen(eval(os.environ['HELPER'])))\n"
    )
    name, command = f"helped{port}", (sys.executable, "-c", setup + program, str(port))
    env = {"HELPER": repr(helper)}
    with cli.start("run", name, "--", *command, server=server, env=env) as process:
        process.wait_for_stderr(f"egistered {name}/")
        process.send_signal(signal.SIGUSR1)
        process.wait_for_stderr(f"registered for port {port} of another process")
        try:
            if program == UNHOOKED:
                process.wait_for_stderr(f"also listens on {helper[-1]}.")

            assert [
                each.instance.port for each in registry.resolve(name, health="any").records
            ] == [port]
        finally:
            os.kill(
                [int(each) for each in process.out.splitlines() if each.isdigit()][-1],
                signal.SIGKILL,
            )


def test_wrapper_passes_on_descriptors_and_listen_pid(cli: Cli, server: str) -> None:
    program = "sh", "-c", "[ $LISTEN_PID = $$ ] && echo passed >&3"
    line = shlex.join([sys.executable, "-m", "waypost", "run", "activated", "--", *program])
    command = "sh", "-c", f"export LISTEN_PID=$$; exec {line} 3>&1"

    assert cli.spawn("run", "--", *command, server=server).out == "passed\n"


def test_ambiguous_port_is_not_guessed(cli: Cli, server: str) -> None:
    ports = [str(each) for each in sorted((free_port(), free_port()))]
    command = sys.executable, "-c", UNHOOKED, *ports
    with cli.start("run", "two", "--", *command, server=server) as process:
        process.wait_for_stderr(f"{', '.join(ports)}. Choose one with --port.")

        assert "Registered" not in process.stop().err


@pytest.mark.parametrize("line", ["run", "run web --", "run web uvicorn app:app"])
def test_program_must_follow_two_dashes(cli: Cli, line: str) -> None:
    assert "Put the program after --" in cli.run(*line.split()).err
