"""The commands and paths that error messages suggest exist."""

import re

import click
import pytest

from tests.support.extensions import removed_extensions
from tests.support.paths import ROOT
from waypost._cli.main import commands
from waypost._server.api.rest.routes import OPERATIONS

SOURCE = ROOT / "src" / "waypost"
COMMAND = re.compile(r"['`]waypost ((?:[a-z-]+ ?)+)")
PATH = re.compile(r"/api/v1/[a-z-]+")


def mentioned(pattern: re.Pattern[str]) -> set[str]:
    files = (path.read_text() for path in SOURCE.rglob("*.py"))
    return {match.strip() for text in files for match in pattern.findall(text)}


@pytest.mark.parametrize("words", sorted(mentioned(COMMAND)))
def test_command_in_a_message_exists(words: str) -> None:
    if (name := words.split(maxsplit=1)[0]) in removed_extensions():
        pytest.skip(f"_compat/ lacks {name}")
    command: click.Command = commands
    for word in words.split():
        if word == "--":
            break
        if word.startswith("--"):
            options = [option for each in command.params for option in each.opts]
            assert word in [*options, "--help", "--version"], (
                f"'waypost {words}': there is no {word!r}"
            )
        elif isinstance(command, click.Group):
            subcommand = command.get_command(click.Context(command), word)
            assert subcommand is not None, f"'waypost {words}': there is no {word!r}"
            command = subcommand


@pytest.mark.parametrize("path", sorted(mentioned(PATH)))
def test_path_in_a_message_exists(path: str) -> None:
    assert any(operation.path.startswith(path) for operation in OPERATIONS)
