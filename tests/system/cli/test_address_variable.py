"""A mistake in ``$WAYPOST`` gives an error that names the variable and the fix."""

import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.nodes import secured_config, server_in_thread
from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.secured import connection_string_for

TOKEN = secrets.token_hex()
MISTAKES = [
    ("{folder}/orders.token", "Put '@' before"),
    ("orders.token", "Put '@' before"),
    ("./gone.token", "Put '@' before"),
    ("~/orders.token", "Put '@' before"),
    ("@~/orders.token", "Write $HOME"),
    ("@{folder}/gone.token", "cannot be read"),
    ("@{unknown}", "cannot be read"),
    ('"@orders.token"', "quotation marks"),
    ("'{unknown}'", "quotation marks"),
    (f'"{TOKEN}"', "quotation marks"),
    ("{unknown}", "token"),
    ("@orders.token", "token"),
    ("{other_registry}", "fingerprint"),
]
COMMANDS = ["list services", "resolve orders", "status", "whoami", "allow web", "ps", "doctor"]


@pytest.fixture(scope="module")
def parts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    folder = tmp_path_factory.mktemp("variable")
    with server_in_thread(secured_config(folder / "data"), http_port=None) as thread:
        unknown = connection_string_for(thread.server, TOKEN)
        (folder / "orders.token").write_text(f"WAYPOST={unknown}\n")
        yield {
            "folder": str(folder),
            "unknown": unknown,
            "other_registry": f"{unknown.partition('#')[0]}#{'0' * 32}",
            "closed": f"127.0.0.1:{free_port()}",
        }


def error_of(address: str | None = None) -> str:
    with (
        pytest.raises(waypost.WaypostError) as caught,
        waypost.connect(address, cache_dir=None) as registry,
    ):
        registry.services()
    return str(caught.value)


@pytest.mark.parametrize(("value", "problem"), MISTAKES, ids=range(len(MISTAKES)))
def test_error_names_the_variable_and_the_fix(
    value: str, problem: str, parts: dict[str, str], cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = value.format_map(parts)
    monkeypatch.chdir(parts["folder"])
    assert "unset" not in error_of(value)

    monkeypatch.setenv("WAYPOST", value)
    messages = [error_of()]
    assert messages[0].count("unset WAYPOST") == 1
    for command in COMMANDS:
        result = cli.run(*command.split(), server=value)
        assert result.code != 0
        messages.append(result.out + result.err)

    for message in messages:
        assert problem in message
        assert "$WAYPOST" in message
        assert "unset WAYPOST" in message
        assert TOKEN not in message


@pytest.mark.parametrize("command", ["resolve orders", "allow web"])
def test_stopped_registry_is_named_once_and_the_variable_is_not_blamed(
    command: str, parts: dict[str, str], cli: Cli
) -> None:
    error = cli.run(*command.split(), server=f"{TOKEN}@{parts['closed']}").err

    assert error.count(parts["closed"]) == 1
    assert error.endswith("is running there. The address comes from $WAYPOST.\n")


def test_malformed_static_list_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST", "static:orders=nowhere")

    assert "unset WAYPOST" in error_of()


def test_host_may_have_the_name_of_an_unrelated_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    address = f"127.0.0.1:{free_port()}"
    Path(address).write_text("notes\n")

    assert "refused" in error_of(address)


def test_ready_names_the_variable_while_it_waits(parts: dict[str, str], cli: Cli) -> None:
    result = cli.run("ready", "orders", "--version=1", "--timeout=1s", server=parts["closed"])

    assert "$WAYPOST" in result.out.splitlines()[0]
