"""Shell completion offers what the commands accept, and imports them only at its first use."""

import os
import pkgutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import click
import pytest
from click.shell_completion import ShellComplete

from waypost._cli.main import declared_commands
from waypost._cli.outlines import command_to_complete


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "waypost" / "completion"


def completions(command: click.Command, words: list[str], incomplete: str) -> list[object]:
    items = ShellComplete(command, {}, "waypost", "").get_completions(list(words), incomplete)
    # Click keeps a command's help option from its first use, so "-h" depends on the earlier tests.
    return [(item.value, item.type, item.help) for item in items if item.value != "-h"]


def beginnings(command: click.Command) -> Iterator[list[str]]:
    yield from ([], ["web"], ["web", "--"])
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            yield from ([name] for name in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from ([name, *words] for words in beginnings(subcommand))


@pytest.mark.parametrize("name", declared_commands())
def test_outline_completes_like_its_command(name: str) -> None:
    command = pkgutil.resolve_name(declared_commands()[name].target)
    command_to_complete(name, lambda: command)

    stand_in = command_to_complete(name, lambda: command)

    assert stand_in is not command
    for words in beginnings(command):
        for incomplete in "", "-", "s":
            expected = completions(command, words, incomplete)
            assert completions(stand_in, words, incomplete) == expected, (words, incomplete)


def test_changed_module_outdates_the_outline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, module = tmp_path / "added.py", ModuleType("waypost.added")
    source.write_text("old")
    module.__file__ = str(source)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    load = Mock(return_value=click.Command("added"))
    command_to_complete("added", load)

    source.write_text("newer")
    command_to_complete("added", load)
    command_to_complete("added", load)

    assert load.call_count == 2


@pytest.mark.parametrize("content", ["", "[{", "7", "[{}, {}]"])
def test_damaged_outline_is_replaced(cache: Path, content: str) -> None:
    load = Mock(return_value=click.Command("added"))
    command_to_complete("added", load)

    (cache / "added.json").write_text(content)
    command_to_complete("added", load)
    command_to_complete("added", load)

    assert load.call_count == 2
    assert [path.name for path in cache.iterdir()] == ["added.json"]


def test_completion_needs_no_cache(cache: Path) -> None:
    cache.parent.write_text("not a folder")
    command = click.Command("added")

    assert command_to_complete("added", lambda: command) is command


@pytest.mark.parametrize(
    ("line", "offered"),
    [("waypost res", "resolve"), ("waypost list ro", "rollouts"), ("waypost logs --g", "--grep")],
)
def test_second_completion_imports_no_command(line: str, offered: str) -> None:
    variables = {
        "_WAYPOST_COMPLETE": "bash_complete",
        "COMP_WORDS": line,
        "COMP_CWORD": str(line.count(" ")),
    }
    command = sys.executable, "-v", "-m", "waypost"
    first, second = (
        subprocess.run(
            command, env=os.environ | variables, capture_output=True, text=True, check=True
        )
        for _ in range(2)
    )

    assert first.stdout == second.stdout == f"plain,{offered}\n"
    assert "import 'click'" in second.stderr
    assert "import 'waypost._cli.options'" not in second.stderr
