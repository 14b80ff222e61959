"""The client and its commands work without the server's dependencies and without Unix-only APIs.

``.ci/full floors`` also runs these tests with a real base install, named by ``BASE_PYTHON``.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.processes import Cli, Result
from waypost._cli import exits
from waypost._cli.main import declared_commands

COMMANDS = declared_commands()
SERVER_COMMANDS = [name for name, each in COMMANDS.items() if each.needs_server]
PYTHON = os.environ.get("BASE_PYTHON", sys.executable)
RESTRICTED_PYTHON = str(Path(__file__).with_name("restricted_python.py"))
CLI_CODE = "import sys; from waypost._cli.main import main; sys.exit(main())"
INSTALL_COMMAND = "pip install './waypost[server]'"

APPLICATION = """
import logging, pkgutil, threading, time
from importlib import import_module
from wsgiref.simple_server import make_server

import httpx2
import waypost
import waypost.integrations

OPTIONAL = ("aiohttp", "grpc", "httpx", "opentelemetry", "requests", "urllib3")
for module in pkgutil.iter_modules(waypost.integrations.__path__):
    try:
        import_module(f"waypost.integrations.{module.name}")
    except ModuleNotFoundError as error:
        assert error.name in OPTIONAL, error

def hello(environ, start_response):
    start_response("200 OK", [])
    return [b"hello"]

logging.basicConfig()
server = make_server("127.0.0.1", 0, None)
port = server.server_port
server.set_app(waypost.wsgi.registered(hello, "hooked", host="127.0.0.1", port=port))
threading.Thread(target=server.serve_forever, daemon=True).start()

with waypost.ServiceProvider("plain", f"http://127.0.0.1:{port}"):
    with waypost.ServiceConsumer("plain") as consumer:
        print(consumer.call_service(consumer.get_service_url()).text)
with waypost.ServiceRegistry() as registry:
    while not registry.get_services("hooked"):
        time.sleep(0.02)
with httpx2.Client(transport=waypost.httpx2.Transport()) as client:
    print(client.get("http://hooked.waypost/").text)
"""


class BaseInstall(NamedTuple):
    cli: Cli
    platform: str
    server: str | None = None

    def command(self, code: str = CLI_CODE) -> list[str]:
        return [PYTHON, RESTRICTED_PYTHON, self.platform, code]

    def run(self, *arguments: str, code: str = CLI_CODE) -> Result:
        return self.cli.spawn(*arguments, server=self.server, command=self.command(code))


class SecuredNode(NamedTuple):
    address: str
    secret_file: str
    admin: str
    """The connection string of an admin."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredNode]:
    cli = Cli(tmp_path_factory.mktemp("node"))
    secret_file = cli.directory / "secret"
    secret_file.write_text(cli.run("cluster", "secret").out)
    secret = ("--secret-file", str(secret_file))
    with cli.serve(*secret, "--data-dir", str(cli.directory / "data")) as server:
        admin = cli.run("allow", "ann", "--admin", *secret, server=server.address).out.strip()
        assert "#" in admin  # With a fingerprint, clients use TLS.
        yield SecuredNode(server.address, str(secret_file), admin)


@pytest.fixture(params=["unix", "windows"])
def base(request: pytest.FixtureRequest, tmp_path: Path, node: SecuredNode) -> BaseInstall:
    return BaseInstall(Cli(tmp_path), request.param, node.admin)


@pytest.fixture
def unix(tmp_path: Path) -> BaseInstall:
    return BaseInstall(Cli(tmp_path), "unix")


def test_help_lists_every_command(base: BaseInstall) -> None:
    result = base.run("--help")

    assert result.code == 0, result
    assert set(COMMANDS) <= set(result.out.replace(",", " ").split())


def test_help_marks_server_commands(unix: BaseInstall) -> None:
    base_help, full_help = (" ".join(each.run("--help").out.split()) for each in (unix, unix.cli))

    # The last section only names its commands.
    described = [name for name in SERVER_COMMANDS if f"\n  {name} " in unix.run("--help").out]
    assert "serve" in described
    assert base_help.count(" Requires waypost[server].") == len(described)
    base_commands, full_commands = (
        each.split("Use the registry:")[1] for each in (base_help, full_help)
    )
    assert base_commands.replace(" Requires waypost[server].", "") == full_commands


def test_plain_classes_and_integrations_make_calls(base: BaseInstall) -> None:
    result = base.run(code=APPLICATION)

    assert (result.code, result.out) == (0, "hello\nhello\n"), result
    assert "Traceback" not in result.err


def test_client_commands_work_with_a_secured_node(base: BaseInstall, node: SecuredNode) -> None:
    name = f"orders-{base.platform}"
    commands = [
        ["--version"],
        ["register", name, "--port", "9", "--host", "127.0.0.1", "--id", "a", "--ttl", "0"],
        *(["resolve", name], ["list", "services"], ["list", "checks", name], ["history", name]),
        *(["drain", name, "a"], ["drain", "--undo", name, "a"], ["deregister", name, "a"]),
        *(["status"], ["cluster", "status"], ["cluster", "secret"], ["ca"], ["audit"]),
        ["allow", name, "--register", name, "--secret-file", node.secret_file],
        *(["rotate", name], ["revoke", name]),
    ]
    code = f"""
import sys
from waypost._cli import main
for sys.argv[1:] in {commands}:
    assert main.run() == 0, sys.argv
"""

    result = base.run(code=code)

    assert result.code == 0, result


def test_register_deregisters_on_sigint_and_watch_reports_it(base: BaseInstall) -> None:
    name = f"bills-{base.platform}"
    register = ("register", name, "--port", "9", "--host", "127.0.0.1")
    options = {"server": base.server, "command": base.command()}
    with base.cli.start(*register, **options) as provider:
        assert provider.read_json()["event"] == "registered"
        with base.cli.start("watch", name, **options) as watch:
            assert len(watch.read_json()["instances"]) == 1

            provider.send_signal(signal.SIGINT)

            result = provider.wait()
            assert result.code == 0, result
            assert json.loads(result.out.splitlines()[-1])["event"] == "deregistered"
            watch.wait_for_event("down")


def test_doctor_checks_the_machine(base: BaseInstall) -> None:
    result = base._replace(server=None).run("doctor")

    assert result.json["findings"], result


@pytest.mark.parametrize(
    "arguments",
    [
        *([name, "--help"] for name in SERVER_COMMANDS),
        ["serve", "--port", "0"],
        pytest.param(["agent"], marks=pytest.mark.needs("agent")),
        ["cluster", "recover", "."],
        ["doctor", "--data-dir", "."],
    ],
    ids=" ".join,
)
def test_server_commands_print_the_install_command(unix: BaseInstall, arguments: list[str]) -> None:
    result = unix.run(*arguments)

    (line,) = result.err.splitlines()
    assert INSTALL_COMMAND in line
    assert result.code == exits.REFUSED


@pytest.mark.parametrize("command", ["proxy a:0", "run --upstream a:0 -- true"])
def test_proxy_prints_its_install_command(unix: BaseInstall, command: str) -> None:
    assert "pip install './waypost[proxy]'" in unix.run(*command.split()).err


@pytest.mark.parametrize("call", ["ServiceRegistry(embedded=True)", "testing.registry()"])
def test_in_process_registries_raise_the_install_command(unix: BaseInstall, call: str) -> None:
    result = unix.run(code=f"import waypost.testing; waypost.{call}")

    assert INSTALL_COMMAND in result.err.splitlines()[-1]


def test_pytest_fixture_fails_with_the_install_command(tmp_path: Path) -> None:
    (tmp_path / "test_user.py").write_text("def test_user(waypost_registry): pass")
    code = "import pytest; pytest.main(['-p', 'waypost.testing.plugin'])"

    output = subprocess.check_output(
        [sys.executable, RESTRICTED_PYTHON, "unix", code],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
    )

    assert INSTALL_COMMAND in output
    assert "plugin.py" not in output  # no traceback
