"""A developer's first steps work on Linux, macOS and Windows.

On macOS and Windows, the tests use the real system. On Linux, which the other directories cover,
they imitate macOS, and ``wine.py`` runs them on a Windows CPython. They may import only the
dependency group ``laptop`` and modules that all three systems have.
"""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import ssl
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import dns.message
import dns.query
import httpx
import psutil
import pytest

from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.processes import FREE_PORTS
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.system.docs.runner import blocks_of
from tests.system.platforms.machine import Machine
from waypost._base.net.host_port import split_host_port
from waypost._base.os.open_files import raise_files_max
from waypost._cli import exits
from waypost._cli.main import declared_commands

MACOS = Path(__file__).with_name("macos")
SYSTEM = "imitated-macos" if sys.platform == "linux" else sys.platform
PERMANENT = ("--host", "127.0.0.1", "--port", "9", "--ttl", "0")
only_on_windows = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")


@pytest.fixture(params=[SYSTEM])
def system(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def machine(system: str, tmp_path: Path) -> Iterator[Machine]:
    directory = tmp_path / "Zoë 的 laptop"
    directory.mkdir()
    path = f"{MACOS}{os.pathsep}{os.environ['PYTHONPATH']}"
    with Machine(directory, {"PYTHONPATH": path} if system == "imitated-macos" else {}) as machine:
        yield machine


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def get(url: str, verify: ssl.SSLContext | bool = False) -> httpx.Response:
    return httpx.get(url, verify=verify, timeout=TIMEOUT_S)


@pytest.mark.skipif(sys.platform != "linux", reason="imitates macOS on Linux")
def test_imitation_of_macos_is_active(machine: Machine) -> None:
    code = "import os, sys; __name__ = 'waypost'; print(sys.platform, hasattr(os, 'fdatasync'))"

    program = machine.python("-c", code)

    assert (program.finish(), program.err) == ("darwin False\n", "")


@pytest.mark.parametrize("system", sorted({SYSTEM, sys.platform}))
def test_readme_example_works_unchanged(machine: Machine) -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    [call] = re.findall(r"^waypost (run -- .*)", readme, re.MULTILINE)
    [without_node] = re.findall(r"(?s)# services.toml\n(.*?)\[services.web", readme)
    (machine.directory / "services.toml").write_text(without_node)
    *_, provider, consumer = (b.content for b in blocks_of("README.md") if b.language == "python")
    (machine.directory / "orders.py").write_text(provider)
    (machine.directory / "call.py").write_text(consumer)
    programs = [str(Path(sys.executable).parent), sysconfig.get_path("scripts")]
    machine.env["PATH"] = os.pathsep.join([*programs, machine.env["PATH"]])

    up = machine.waypost("up")
    ready = up.wait_for_event("ready")
    machine.env["WAYPOST"] = ready["WAYPOST"]
    up.expect(lambda: "It found uvicorn" in up.err, "the hook has registered the server")

    assert "<title>" in get(ready["console"]).text
    assert len(machine.json("resolve", "orders")["instances"]) == 2
    machine.env["PYTHONWARNINGS"] = "error"
    assert machine.waypost(*call.split()).finish() == "{'name': 'tea'}\n"
    up.press_ctrl_c()
    up.finish()


HOOKED = """
import ctypes, os, sys, threading, time, waypost
from starlette.applications import Starlette
from waypost._client.lifecycle import election as module

def press_ctrl_c():
    while not os.path.exists("stop"):
        time.sleep(0.05)
    # Windows delivers a console event in this way, but only to all programs of a console.
    ctypes.windll.kernel32.CreateThread(None, 0, ctypes.windll.kernelbase.CtrlRoutine, 0, 0, None)

def join(*args, join=module.join_workers, **more):
    workers = join(*args, **more)
    open(f"joined-{os.getpid()}", "w").close()
    if sys.platform == "win32" and not os.path.exists("stop"):
        threading.Thread(target=press_ctrl_c, daemon=True).start()
    return workers

module.join_workers = join
"""


@pytest.mark.parametrize(
    ("hook", "command", "workers"),
    [
        ("asgi.registered(Starlette(), 'orders')", "uvicorn --port 0 --workers 2", 2),
        ("wsgi.registered(lambda *_: [], 'orders')", "waitress --listen 0.0.0.0:0", 1),
    ],
    ids=["uvicorn", "waitress"],
)
def test_hooked_server_is_one_instance_and_is_drained(
    machine: Machine, hook: str, command: str, workers: int
) -> None:
    machine.serve()
    (machine.directory / "orders.py").write_text(f"{HOOKED}app = waypost.{hook}")
    watch = machine.waypost("watch", "orders")
    watch.wait_for_event("snapshot")
    server = machine.python("-m", *command.split(), "orders:app")
    machine.callback(kill_children, server.pid)
    server.expect(
        lambda: len([*machine.directory.glob("joined-*")]) == workers, "all workers have joined"
    )
    watch.wait_for_event("up")
    assert len(machine.json("resolve", "orders")["instances"]) == 1

    if sys.platform == "win32":
        (machine.directory / "stop").touch()
    else:
        server.send_signal(signal.SIGTERM)

    poll_until(lambda: '"draining"' in watch.out, lambda: f"it drains: {watch} {server}")


def kill_children(pid: int) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        for child in psutil.Process(pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()


def test_demo_passes(machine: Machine) -> None:
    makefile = (ROOT / "Makefile").read_text("utf-8")
    (command,) = re.findall(r"^demo:.*\n\t\$\(BIN\)/waypost (.*)", makefile, re.MULTILINE)

    output = machine.waypost(*command.split()).finish()

    assert re.search(r"\b(\d+) of \1 checks passed", output)
    assert "Call through the proxy" in output
    (port,) = re.findall(r"started on \S+:(\d+)", output)
    assert int(port) < 32_768, "Any socket could take this port while the registry restarts."


@pytest.mark.needs("consul", "eureka")
def test_registry_serves_its_apis_and_stops_on_ctrl_c(machine: Machine) -> None:
    node = machine.serve()
    ready = node.wait_for_event("ready")
    machine.waypost("register", "orders", *PERMANENT).finish()
    host, port = split_host_port(ready["dns"])
    question = dns.message.make_query("orders.service.waypost", "A")

    for path in ("api/v1/services/orders", "v1/health/service/orders", "eureka/apps/ORDERS"):
        assert "127.0.0.1" in get(f"http://{ready['http']}/{path}").text
    assert "process_cpu_seconds_total" in get(f"http://{ready['http']}/metrics").text
    for send in (dns.query.udp, dns.query.tcp):
        assert str(send(question, host, TIMEOUT_S, port).answer[0][0]) == "127.0.0.1"
    node.press_ctrl_c()
    node.finish()


def test_registry_serves_more_connections_than_select_accepts(machine: Machine) -> None:
    raise_files_max()
    address = split_host_port(machine.serve().wait_for_event("ready")["http"])
    with contextlib.ExitStack() as stack:
        clients = []
        for _ in range(600):
            client = http.client.HTTPConnection(*address, timeout=TIMEOUT_S)
            clients.append(stack.enter_context(contextlib.closing(client)))
            for each in (clients[0], client):
                each.request("GET", "/healthz")
                assert b"alive" in each.getresponse().read()


def test_data_directory_is_locked_and_survives_a_crash(machine: Machine) -> None:
    node = machine.serve("--data-dir", "data")
    machine.waypost("register", "orders", *PERMANENT).finish()
    machine.waypost("snapshot", "save", "backup", "--server", machine.env["WAYPOST"]).finish()
    second = machine.waypost("serve", *FREE_PORTS, "--data-dir", "data")
    second.finish(exits.USAGE)
    assert f"in use by process {node.wait_for_event('ready')['pid']}" in second.err
    node.wait_for_stderr(" INFO waypost.consensus")

    node.kill()
    machine.waypost("snapshot", "restore", "backup", "--data-dir", "restored").finish()

    for directory in ("data", "restored"):
        machine.serve("--data-dir", directory)
        assert len(machine.json("resolve", "orders")["instances"]) == 1


def test_secured_registry_serves_tls(machine: Machine) -> None:
    (machine.directory / "secret").write_text(machine.waypost("cluster", "secret").finish())
    data = str(Path("long" * 20, "data"))  # too long for the address of a Unix socket
    node = machine.serve("--data-dir", data, "--secret-file", "secret", "--https-port", "0")
    admin = ("--secret-file", "secret") if sys.platform == "win32" else ("--data-dir", data)

    # On Windows, click would expand * to file names by default.
    line = machine.waypost("allow", "orders", "--register", "*", *admin).finish()
    tls = ssl.create_default_context(cadata=machine.waypost("ca", *admin).finish())
    machine.env["WAYPOST"] = line.strip().removeprefix("WAYPOST=")

    assert "#" in line  # With a fingerprint, clients use TLS.
    machine.waypost("register", "bills", *PERMANENT).finish()
    assert get(f"https://{node.wait_for_event('ready')['https']}/healthz", tls).is_success


def test_fixture_and_embedded_registry_work(machine: Machine) -> None:
    (machine.directory / "test_user.py").write_text("""
import waypost

def test_fixture(waypost_registry):
    with waypost.ServiceProvider("orders", "http://127.0.0.1:9"):
        assert len(waypost_registry.instances("orders")) == 1

def test_embedded():
    with waypost.ServiceRegistry(embedded=True) as registry:
        registry.register("orders", "http://127.0.0.1:9")
        assert registry.get_services("orders") == ["http://127.0.0.1:9"]
""")
    machine.env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"

    output = machine.python("-m", "pytest", "-p", "waypost.testing.plugin", "-W", "error").finish()

    assert "2 passed" in output


def test_client_commands_work(machine: Machine) -> None:
    ready = machine.serve().wait_for_event("ready")
    machine.env["WAYPOST"] = ready["native"].replace("127.0.0.1", "localhost")
    watch = machine.waypost("watch", "orders")
    watch.wait_for_event("snapshot")
    commands = [
        ["register", "orders", *PERMANENT, "--id", "a", "--version", "1", "--meta", "city=杭州"],
        *([name, "orders"] for name in ("resolve", "describe", "history", "split")),
        *(["list", "services"], ["list", "checks", "orders"], ["status"]),
        *([*name.split(), "orders", "a"] for name in ("drain", "drain --undo", "deregister")),
        *([name, "--help"] for name in declared_commands()),
    ]
    code = f"""
import sys
from waypost._cli.main import main
for sys.argv[1:] in {commands!a}:
    assert main() == 0, sys.argv
"""

    machine.python("-c", code).finish()

    assert watch.wait_for_event("up")["instance"]["meta"] == {"city": "杭州"}
    watch.press_ctrl_c()
    watch.finish(exits.INTERRUPTED)
    console = machine.waypost("ui").wait_for_event("ready")["url"]
    assert "<title>" in get(console).text


def test_doctor_checks_the_disk_and_names_its_user(machine: Machine) -> None:
    ready = machine.serve("--data-dir", "data").wait_for_event("ready")

    doctor = machine.waypost("doctor", "--data-dir", "data")

    doctor.wait()  # The exit code depends on the machine.
    findings = {each["check"]: each["what"] for each in json.loads(doctor.out)["findings"]}
    assert findings["fsync"].startswith("p50")
    assert f"in use by process {ready['pid']}" in findings["data"]


def test_errors_name_the_cause(machine: Machine) -> None:
    taken = machine.serve().wait_for_event("ready")["native"].rpartition(":")[2]
    closed = free_port()

    second = machine.waypost("serve", *FREE_PORTS, "--port", taken)
    client = machine.waypost("status", "--server", f"127.0.0.1:{closed}")

    second.finish(exits.CANNOT_LISTEN)
    assert "because it is in use by" in second.err
    client.finish(exits.NO_RESPONSE)
    assert re.search("connection refused|no response", client.err)  # Windows refuses after 2 s.


@pytest.mark.parametrize("ending", ["ctrl-c", "kill"])
def test_registered_program_ends_with_its_wrapper(machine: Machine, ending: str) -> None:
    machine.serve()
    port = free_port()
    # Unlike http.server, this server does not look up the machine's name, which is slow on macOS.
    server = f"import socket\ns = socket.create_server(('127.0.0.1', {port}))\nwhile 1: s.accept()"
    options = ("--port", str(port), "--json", "--linger", "0")
    wrapper = machine.waypost("run", "web", *options, "--", sys.executable, "-c", server)
    wrapper.wait_for_event("registered")

    if ending == "kill":
        wrapper.kill()
    else:
        wrapper.press_ctrl_c()
        wrapper.wait_for_event("drained")
        wrapper.wait_for_event("deregistered")

    poll_until(lambda: not accepts(port), "the program has exited")


def test_program_calls_through_the_proxy(machine: Machine) -> None:
    host, port = split_host_port(machine.serve().wait_for_event("ready")["http"])
    machine.waypost("register", "api", "--host", host, "--port", str(port), "--ttl", "0").finish()
    machine.env["URL"] = "http://api.waypost/readyz"
    call = "import os, urllib.request; print(urllib.request.urlopen(os.environ['URL']).status)"

    program = machine.waypost("run", "--upstream", "URL", "--", sys.executable, "-c", call)

    assert program.finish().strip() == "200"


@pytest.mark.parametrize("name", [(), ("web",)])
def test_run_exits_with_the_code_of_its_program(machine: Machine, name: tuple[str, ...]) -> None:
    machine.serve()
    run = ("run", *name, "--")

    machine.waypost(*run, sys.executable, "-c", "raise SystemExit(7)").finish(7)
    machine.waypost(*run, "no-such-program").finish(127)


@pytest.mark.outside_gate("It needs Windows or Wine.")
@only_on_windows
@pytest.mark.parametrize(
    "arguments",
    [
        "serve --with consul --check-scripts",
        "status --data-dir .",
        "run web --stop-signal QUIT -- nginx",
    ],
)
def test_unix_only_option_is_explained(machine: Machine, arguments: str) -> None:
    program = machine.waypost(*arguments.split())

    program.finish(exits.USAGE)
    assert "Windows" in program.err
