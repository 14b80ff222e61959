"""Tests for the entry point of the ``waypost`` command."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from tests.support.processes import Cli, NodeProcess
from waypost import __version__
from waypost._cli.main import commands, declared_commands

COMMANDS = declared_commands()
HEAVY = ("asyncio", "httptools", "starlette", "httpx2", "rich", "uvloop", "msgspec")


def imported_by(code: str) -> set[str]:
    code += "; import sys, json; print(json.dumps(sorted(sys.modules)))"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    return set(json.loads(result.stdout.splitlines()[-1]))


def test_version_imports_no_heavy_module() -> None:
    code = "import sys; sys.argv[1:] = ['--version']; from waypost._cli.main import main; main()"

    assert not imported_by(code) & set(HEAVY)


def test_help_imports_no_command() -> None:
    code = "import sys; sys.argv[1:] = ['--help']; from waypost._cli.main import main; main()"
    modules = {each.target.partition(":")[0] for each in COMMANDS.values()}

    assert not imported_by(code) & {*modules, *HEAVY}


def test_every_summary_fits_a_line_of_80_columns() -> None:
    root = click.Context(commands, terminal_width=78)  # click leaves a margin of two columns.
    subcommands = (commands.get_command(root, name) for name in COMMANDS)
    for group in commands, *(each for each in subcommands if isinstance(each, click.Group)):
        formatter = root.make_formatter()
        group.format_commands(root, formatter)
        rows = [each for each in formatter.getvalue().splitlines() if each.startswith(" ")]

        assert [each for each in rows if each.endswith("...") or each[2] == " "] == []


def test_client_commands_import_no_server_module() -> None:
    servers = ("serve", "agent", "demo", "up")
    clients = [COMMANDS[name].target for name in COMMANDS if name not in servers]
    modules = {command.partition(":")[0] for command in clients}
    code = f"import waypost._client.connect, {', '.join(sorted(modules))}"

    assert not imported_by(code) & {"httptools", "starlette", "httpx2", "uvloop"}


def test_module_entry_point_prints_the_version(cli: Cli) -> None:
    result = cli.spawn("--version")

    assert result.code == 0
    assert result.out.startswith(f"waypost {__version__}")


def test_help_lists_every_command(cli: Cli) -> None:
    result = cli.run("--help")

    assert result.code == 0
    assert [
        name for name in COMMANDS if not re.search(rf"(  |, ){name}(  |,|\n)", result.out)
    ] == []


def test_help_shows_the_three_parts_on_one_screen() -> None:
    root = click.Context(commands, info_name="waypost", terminal_width=78)
    lines = commands.get_help(root).splitlines()
    titles = [line.partition(" (")[0].rstrip(":") for line in lines if line.endswith(":")]

    assert titles[:3] == ["Use the registry", "Run an application", "Come from another registry"]
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80


def test_help_of_serve_begins_with_the_everyday_options(cli: Cli) -> None:
    first_section = cli.run("serve", "--help").out.split("\nOptions:\n")[1].split("\n\n")[0]
    options = re.findall(r"^  (?:-\w, )?(--[\w-]+)", first_section, re.MULTILINE)

    assert {"--host", "--port", "--data-dir", "--install", "--join", "--with"} <= set(options)
    assert len(options) <= 12


@pytest.mark.parametrize(("group", "command"), [((), "serve"), (("cluster",), "status")])
def test_group_without_subcommand_prints_help(
    cli: Cli, group: tuple[str, ...], command: str
) -> None:
    result = cli.run(*group)

    assert f"\n  {command} " in result.out + result.err


@pytest.mark.parametrize(
    "arguments",
    [
        ("nothing-of-that-name",),
        ("resolve",),
        ("resolve", "web", "--no-such-option"),
        ("ready", "web", "--timeout", "soon"),
        ("resolve", "web", "--server", "http://127.0.0.1:8500"),
        ("register", "web", "--port", "80", "--meta", "no-equals-sign"),
        ("register", "not\na name", "--port", "80"),
        ("register", "web", "--port", "0"),
    ],
)
def test_usage_error_is_one_line_on_stderr(cli: Cli, arguments: tuple[str, ...]) -> None:
    result = cli.run(*arguments)

    assert result.code == 64
    assert result.out == ""
    assert len(result.err.splitlines()) == 1
    assert result.err.startswith("waypost: ")


def test_unreachable_registry_error_has_address_and_remedy(cli: Cli) -> None:
    result = cli.run("list", "services", server="127.0.0.1:1")

    assert result.code == 3
    assert result.err.startswith("waypost: Cannot list the services. Could not connect ")
    assert "waypost serve" in result.err


def test_json_option_formats_errors_as_json(cli: Cli) -> None:
    result = cli.run("list", "services", "--json", server="127.0.0.1:1")

    assert result.code == 3
    assert result.error["code"] == "unavailable"
    assert result.error["retryable"] is True
    assert result.error["server"] == "127.0.0.1:1"


def test_server_option_overrides_the_environment(cli: Cli, server: str) -> None:
    assert cli.run("status", "--server", server, server="127.0.0.1:1").code == 0


def test_node_serves_with_closed_standard_streams(cli: Cli, tmp_path: Path) -> None:
    """The node's sockets must not take the descriptors of the missing streams."""
    without_streams = "sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"
    node = NodeProcess(directory=tmp_path / "data", at=without_streams)
    node.begin()
    with node.process:
        node.process.expect(
            lambda: cli.run("status", server=node.address).code == 0, "the node responds"
        )

        assert node.stop().code == 0


def test_bash_completes_subcommands() -> None:
    script = (
        'eval "$(_WAYPOST_COMPLETE=bash_source waypost)"; COMP_WORDS=(waypost list ro); '
        'COMP_CWORD=2; _waypost_completion waypost; echo "${COMPREPLY[@]}"'
    )
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    output = subprocess.check_output(["bash", "-c", script], env={"PATH": path}, text=True)

    assert output == "rollouts\n"


MAKES_GARBAGE = """
import click, gc
from waypost._cli.main import main

@click.command()
def command():
    for _ in range(20_000):
        cycle = []
        cycle.append(cycle)
    print(gc.collect())

main(command)
"""


def test_running_command_collects_its_garbage() -> None:
    uncollected = int(subprocess.check_output([sys.executable, "-c", MAKES_GARBAGE]))

    assert uncollected < 10_000
