"""Tests for the lines that ``waypost up`` makes of a program's output."""

import os
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.waiting import TIMEOUT_S
from waypost._apps.up.program_output import ProgramOutput, plain_line

LINES = {
    "  a\tb\r": "  a\tb",
    "10%\r20%\r": "20%",
    "⠙\x1b[1G\x1b[0Kdone": "done",
    "\x1bc\x1b[2J\x1b[3J\x1b[H\x1b[?1049h\x1b[2Aa": "a",
    "\x1b[1;38:5:9ma\x1b(B": "\x1b[1;38:5:9ma\x1b[0m",
    "a\r\x1b[0m": "a",
    "\x1b]0;title\x07\x1b]8;;http://a\x1b\\link\x1b]8;;\x1b\\": "link",
    "\x1b[>4;2ma\x1b[": "a",
}


@pytest.mark.parametrize("text", LINES)
def test_line_keeps_its_last_text_and_colors(text: str) -> None:
    assert plain_line(text) == LINES[text]


@given(st.text("\x1b\r\b\x07\x9b[]\\?;12mGJa "))
def test_only_colors_remain_of_the_control_characters(text: str) -> None:
    assert re.sub(r"\x1b\[[0-9;]*m", "", plain_line(text)).isprintable()


def test_no_text_is_lost_at_the_end_or_in_a_long_line() -> None:
    lines = list[str]()
    output = ProgramOutput(lines.append, 0)

    with os.fdopen(output.descriptor, "wb") as file:
        file.write(f"a\n\n{'€' * 200_000}".encode())
    output.wait(TIMEOUT_S)

    assert (lines[:2], "".join(lines[2:])) == (["a", ""], "€" * 200_000)
    assert len(lines) > 3
