"""Tests for how ``waypost run`` starts a program, and finds its port."""

import shlex
import signal
import socket
import sys
import urllib.request
import venv
from pathlib import Path

import pytest

from tests.support.network_guard.plugin import guard_environment
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.processes import Cli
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
OLDER_PYTHON = "/usr/bin/python3"  # Debian's
RELAY = """
import http.server, os, urllib.request

class Relay(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = urllib.request.urlopen(os.environ["URL"]).read() if self.path == "/relay" else b"tea"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)

http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay).serve_forever()
"""
SERIAL = """
import socket, sys, time

listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
callers = []
while True:
    # One more caller arrives for each that is served, so the accept queue is never empty.
    callers.append(socket.create_connection(listener.getsockname()))
    callers[-1].sendall(b"x")
    if len(callers) > 2:
        with listener.accept()[0] as connection:
            connection.recv(1)
        callers.pop(0).close()
        time.sleep(0.01)
"""
SIDE_PORT_FIRST = """
import os, signal, socket, sys, threading

def serve(port):
    listener = socket.create_server(("127.0.0.1", int(port)))
    threading.Thread(target=lambda: [*iter(listener.accept, None)], daemon=True).start()

signal.signal(signal.SIGUSR1, lambda *_: serve(os.environ["PORT"]))
if sys.argv[1] == "hooked":
    from aiohttp import web

    web.run_app(web.Application(), host="127.0.0.1", port=0)
else:
    serve(0)
    threading.Event().wait()
"""
MIXED = """
import socket, sys, threading
from aiohttp import web

listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
threading.Thread(target=lambda: [*iter(listener.accept, None)], daemon=True).start()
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
def test_command_stays_the_parent_of_a_hooked_server(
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
    assert int(result.out.split()[0]) != process.pid


def test_python_without_waypost_warns_once_and_is_registered(
    cli: Cli, server: str, tmp_path: Path
) -> None:
    venv.create(tmp_path / "empty", symlinks=True)
    (packages,) = tmp_path.glob("empty/lib/*/site-packages")  # PYTHONPATH may include Waypost.
    (packages / "hide.pth").write_text("import sys; sys.modules['waypost'] = None")
    port = free_port()
    command = str(tmp_path / "empty/bin/python"), "-c", UNHOOKED, str(port)
    with cli.start("run", "bare", "--linger", "0", "--", *command, server=server) as process:
        process.wait_for_stderr(f"at 127.0.0.2:{port}.")

        assert process.stop().err.count("cannot load Waypost") == 1


def test_python_that_uses_only_upstreams_needs_no_waypost(
    cli: Cli, server: str, tmp_path: Path
) -> None:
    venv.create(tmp_path / "empty", symlinks=True)
    python = str(tmp_path / "empty/bin/python")
    # The sitecustomize comes first, and PYTHONPATH may also include Waypost.
    command = "sh", "-c", f'PYTHONPATH="${{PYTHONPATH%%:*}}" {python} -c pass'

    def errors(*flags: str) -> str:
        return cli.spawn("run", *flags, "--", *command, server=server).err

    assert "cannot load Waypost" in errors()
    assert "cannot load Waypost" not in errors("--upstream", f"orders:{free_port()}")


def test_older_python_is_registered_and_drained_and_has_upstreams(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    env = {"URL": "http://older.waypost/tea"}
    arguments = "older", "--linger", "0", "--upstream", "URL", "--", OLDER_PYTHON, "-c", RELAY
    with (
        registry.watch("older") as watch,
        cli.start("run", *arguments, server=server, env=env) as process,
    ):
        port = next(watch).record.instance.port
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/relay") as response:
            assert response.read() == b"tea"
        errors = process.stop().err

        assert next(watch).record.health == "draining"
    assert "Traceback" not in errors
    assert "Python 3.15" not in errors


@pytest.mark.parametrize("path", [(), (ROOT / "src",)], ids=["without-waypost", "with-source"])
def test_older_python_gets_one_sentence_about_calls_by_name(
    cli: Cli, path: tuple[Path, ...]
) -> None:
    program = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'print(1)'])"
    result = cli.spawn("run", "--", OLDER_PYTHON, "-c", program, env=guard_environment(*path))

    (line,) = (line for line in result.err.splitlines() if "waypost" in line)
    assert line.startswith("waypost: Calls by name and hooks need Python 3.15")
    assert "Traceback" not in result.err
    assert (result.code, result.out) == (0, "1\n")


def test_upstream_cannot_leave_the_namespace_of_a_flag(cli: Cli, server: str) -> None:
    flags = "--namespace", "shop", "--upstream", f"/mail:{free_port()}"

    assert "remove the slash" in cli.spawn("run", *flags, "--", "true", server=server).err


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

        assert "Waypost registered" not in process.stop().err


def test_port_variable_chooses_among_several_ports(cli: Cli, server: str) -> None:
    ports = [str(free_port()), str(free_port())]
    arguments = "run", "chosen", "--", sys.executable, "-c", UNHOOKED, *ports
    with cli.start(*arguments, server=server, env={"PORT": ports[0]}) as process:
        process.wait_for_stderr(f"at 127.0.0.2:{ports[0]}.")


@pytest.mark.parametrize("kind", ["plain", "hooked"])
def test_port_variable_replaces_a_port_that_opened_first(
    cli: Cli, server: str, registry: BlockingRegistry, kind: str
) -> None:
    port = free_port()
    arguments = "run", kind, "--", sys.executable, "-c", SIDE_PORT_FIRST, kind

    def registered_ports() -> list[int]:
        return [instance.port for instance in registry.resolve(kind).instances]

    with cli.start(*arguments, server=server, env={"PORT": str(port)}) as process:
        process.wait_for_stderr("Waypost registered")
        process.send_signal(signal.SIGUSR1)

        process.expect(lambda: registered_ports() == [port], "only $PORT is registered")


def test_busy_server_with_one_worker_is_registered(cli: Cli, server: str) -> None:
    port = str(free_port())
    command = sys.executable, "-c", SERIAL, port
    with cli.start("run", "serial", "--port", port, "--", *command, server=server) as process:
        process.wait_for_stderr("Waypost registered")


@pytest.mark.parametrize("line", ["run", "run web --", "run web uvicorn app:app"])
def test_program_must_follow_two_dashes(cli: Cli, line: str) -> None:
    assert "Put the program after --" in cli.run(*line.split()).err


@pytest.mark.parametrize("has_option", [True, False])
def test_option_wins_over_the_hook_and_that_over_an_open_port(
    cli: Cli, server: str, registry: BlockingRegistry, has_option: bool
) -> None:
    port = str(free_port())
    name, options = f"mixed{port}", ("--port", port) if has_option else ()
    with cli.start(
        "run", name, *options, "--", sys.executable, "-c", MIXED, port, server=server
    ) as process:
        process.wait_for_stderr("Waypost registered" if has_option else "It found aiohttp")

        (instance,) = registry.resolve(name).instances
        assert (instance.port == int(port)) == has_option
        if not has_option:
            process.wait_for_stderr(f"also listens on {port}.")


def test_port_that_an_import_opens_is_not_registered(cli: Cli, server: str, tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(
        "import prometheus_client, time\nfrom starlette.applications import Starlette\n"
        "prometheus_client.start_http_server(0, '127.0.0.1'); time.sleep(3); app = Starlette()"
    )
    port = str(free_port())
    command = (
        sys.executable,
        "-m",
        "uvicorn",
        "slow:app",
        "--port",
        port,
        "--app-dir",
        str(tmp_path),
    )
    with cli.start("run", "metered", "--", *command, server=server) as process:
        process.wait_for_stderr(f":{port}. It found uvicorn")

        assert process.err.count("Waypost registered") == 1


LATER = """
import http.server, signal, socket, sys, threading

def close(*_):
    server.shutdown()
    server.server_close()

server, more = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler), []
signal.signal(signal.SIGUSR1, lambda *_: more.append(socket.create_server(("127.0.0.1", 0))))
signal.signal(signal.SIGUSR2, close)
threading.Thread(target=server.serve_forever, daemon=True).start()
threading.Event().wait()
"""


def test_describe_says_that_a_guessed_port_is_one_of_several(cli: Cli, server: str) -> None:
    with cli.start("run", "later", "--", sys.executable, "-c", LATER, server=server) as process:
        process.wait_for_stderr("Waypost registered")
        assert not cli.run("describe", "later", server=server).json["guessed_ports"]
        process.send_signal(signal.SIGUSR1)

        process.expect(
            lambda: "was guessed" in cli.show("describe", "later", server=server).out, "it is shown"
        )


def test_program_that_closes_its_port_is_critical(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    with cli.start("run", "closed", "--", sys.executable, "-c", LATER, server=server) as process:
        process.wait_for_stderr("Waypost registered")
        process.send_signal(signal.SIGUSR2)

        process.expect(
            lambda: registry.resolve("closed", health="critical").records, "it is critical"
        )


PATCHED = """
import urllib.request, uvicorn
print(*(hasattr(each, "__wrapped__") for each in (urllib.request.proxy_bypass, uvicorn.run)))
"""


@pytest.mark.parametrize(
    ("options", "launcher", "patched"),
    [
        ("", "env PYTHONPATH=. {}", "True True"),
        ("", "{} -I", "True True"),
        ("--no-patch urllib", "{}", "False True"),
        ("--no-patch uvicorn", "{}", "True False"),
        ("--no-patch all", "{}", "False False"),
    ],
)
def test_only_the_option_switches_patches_off(
    cli: Cli, options: str, launcher: str, patched: str
) -> None:
    command = launcher.format(sys.executable).split()

    assert (
        cli.spawn("run", "web", *options.split(), "--", *command, "-c", PATCHED).out.strip()
        == patched
    )


def test_readiness_port_is_not_inherited(cli: Cli) -> None:
    result = cli.spawn("run", "web", "--", "env", env={"WAYPOST_READY_PORT": str(free_port())})

    assert "WAYPOST_SERVICE" in result.out
    assert "WAYPOST_READY_PORT" not in result.out


def test_used_readiness_port_prevents_the_start(cli: Cli) -> None:
    with socket.create_server(("127.0.0.1", port := free_port())):
        result = cli.spawn("run", "web", "--ready-port", str(port), "--", "echo", "started")

    assert (result.code, result.out) == (64, "")
    assert "already in use" in result.err


@pytest.mark.parametrize("role", ["web", "--upstream=URL"])
def test_main_process_notifies_systemd_even_without_a_registry(cli: Cli, role: str) -> None:
    command, env = (sys.executable, "-c", LATER), {"NOTIFY_SOCKET": f"@notify-{free_port()}"}
    env["URL"] = "http://orders.waypost"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(env["NOTIFY_SOCKET"].replace("@", "\0"))
        systemd.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        with cli.start("run", role, "--", *command, server="127.0.0.1:1", env=env) as process:
            message, ((_, _, sender),), *_ = systemd.recvmsg(100, 100)

    assert (message, int.from_bytes(sender[:4], sys.byteorder)) == (b"READY=1", process.pid)


def test_program_starts_before_the_client_is_imported(cli: Cli) -> None:
    code = (
        "import os, sys; from waypost._cli.main import main\n"
        "os.fork = lambda: sys.exit(' '.join(sys.modules)); main()"
    )
    result = cli.spawn("run", "--", sys.executable, "-c", code, "run", "web", "--", "true")

    later = {"asyncio", "ssl", "waypost._apps.file.programs"}
    assert {"click", *later} & set(result.err.split()) == {"click"}


def test_published_port_waits_for_a_slow_program(cli: Cli) -> None:
    options = "--host", "published.invalid", "--port", "1"
    with cli.start("run", "slow", *options, "--", "sleep", "600", server="127.0.0.1:1") as process:
        process.wait_for_stderr("because it has not opened a TCP port")


def test_misspelled_variable_gets_a_warning(cli: Cli) -> None:
    result = cli.spawn("run", "--", "true", env={"WAYPOST_VERSON": "2"})

    assert result.code == 0
    assert "WAYPOST_VERSON. Did you mean 'WAYPOST_VERSION'?" in result.err
