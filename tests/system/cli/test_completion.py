"""Shell completion offers what the commands accept, without importing what they need to run."""

import os
import pkgutil
import subprocess
import sys

import pytest
from click.shell_completion import ShellComplete

from waypost._cli.main import declared_commands


def complete(line: str) -> subprocess.CompletedProcess[str]:
    """Complete a line as bash does. The result's stderr lists the imports."""
    variables = {
        "_WAYPOST_COMPLETE": "bash_complete",
        "COMP_WORDS": line,
        "COMP_CWORD": str(line.count(" ")),
    }
    command = sys.executable, "-v", "-m", "waypost"
    return subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=True
    )


@pytest.mark.parametrize("name", declared_commands())
def test_lazily_imported_command_offers_all_its_options(name: str) -> None:
    command = pkgutil.resolve_name(declared_commands()[name].target)
    options = ShellComplete(command, {}, "waypost", "").get_completions([], "--")

    result = complete(f"waypost {name} --")

    assert result.stdout.split() == [f"plain,{option.value}" for option in options]
    assert "import 'click'" in result.stderr
    assert "import 'asyncio'" not in result.stderr


@pytest.mark.parametrize(
    ("line", "offered"),
    [("waypost res", "resolve"), ("waypost list ro", "rollouts"), ("waypost logs --g", "--grep")],
)
def test_beginning_of_a_word_is_completed(line: str, offered: str) -> None:
    assert complete(line).stdout == f"plain,{offered}\n"


def test_completion_of_a_name_imports_no_command() -> None:
    assert "import 'waypost._cli.options'" not in complete("waypost res").stderr
