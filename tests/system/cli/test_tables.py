"""Tables keep their columns, their colors and every character, on terminals of any width."""

import io
import re
import sys
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len
from rich.text import Text

from waypost._cli.output import print_table, styled


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def shown(
    headings: Sequence[str], rows: Sequence[Sequence[str | Text]], columns: int, **variables: str
) -> list[str]:
    terminal = Terminal()
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("NO_COLOR", raising=False)
        for name, value in ({"TERM": "dumb", "COLUMNS": str(columns)} | variables).items():
            patch.setenv(name, value)
        patch.setenv("LINES", "50")
        patch.setattr(sys, "stdout", terminal)
        print_table(headings, rows)
    return terminal.getvalue().splitlines()


def test_wide_characters_wrap_within_their_column() -> None:
    rows = [("a", "数据库 连接超时 请重试", "x"), ("b", "ok", "")]

    assert shown(("ID", "REASON", "BY"), rows, 22) == [
        "ID   REASON         BY",
        "──────────────────────",
        "a    数据库         x ",
        "     连接超时         ",
        "     请重试           ",
        "b    ok               ",
    ]


def test_narrow_terminal_gets_blocks() -> None:
    lines = shown(("ID", "ADDRESS", "ZONE"), [("web-1", "10.0.0.1:80", "")], 20)

    assert lines == ["ID       web-1", "ADDRESS  10.0.0.1:80", ""]


def test_colors_follow_their_words_to_the_next_line() -> None:
    rows = [[styled("passing", "green").append(" (suspect)", "red")]]

    *_, first, second = shown(["HEALTH"], rows, 12, TERM="xterm")

    assert first == "\x1b[32mpassing\x1b[0m     "
    assert second == "\x1b[31m(suspect)\x1b[0m   "


def test_no_color_is_respected() -> None:
    lines = shown(["HEALTH"], [[styled("passing", "green")]], 80, TERM="xterm", NO_COLOR="1")

    assert (lines[0], lines[2]) == ("\x1b[1mHEALTH\x1b[0m ", "passing")


def test_long_table_is_complete() -> None:
    ids = [f"web-{number:04}" for number in range(1_234)]

    assert shown(["ID"], [[each] for each in ids], 80)[2:] == ids


@given(st.text("ab 界🙂\u0301", max_size=90), st.text("xy 字", max_size=90), st.integers(10, 100))
def test_two_columns_fit_any_terminal_and_lose_nothing(name: str, text: str, columns: int) -> None:
    lines = shown(("NAME", "TEXT"), [(name, styled(text, "red"))], columns)

    [width] = set(map(cell_len, lines))
    body = "".join("".join(lines).rpartition("─")[2].split())
    assert width <= columns
    assert re.sub("[xy字]", "", body) == name.replace(" ", "")
    assert re.sub("[^xy字]", "", body) == text.replace(" ", "")
