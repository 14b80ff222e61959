"""The support matrix is complete, and its page is up to date."""

import json

from tests.interop.deploy.fleet import COMMANDS
from tests.interop.deploy.rows import ROWS
from tests.interop.deploy.support_page import PAGE, RESULTS, render


def test_page_is_up_to_date() -> None:
    expected = render(json.loads(RESULTS.read_text()))

    assert PAGE.read_text() == expected, "Run 'python -m tests.interop.deploy.support_page'."


def test_row_names_are_unique() -> None:
    assert len({row.name for row in ROWS}) == len(ROWS)


def test_every_documented_command_has_a_row() -> None:
    assert not set(COMMANDS.values()) - {row.command for row in ROWS}
