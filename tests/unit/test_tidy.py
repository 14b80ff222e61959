"""The limit on the length of functions in ``tests/tidy.py``."""

import ast

import pytest

from tests.tidy import FUNCTION_LINES_MAX, length_problems


@pytest.mark.parametrize(
    ("start", "extra_lines"),
    [
        ("", 0),
        ("\n    # A comment.\n\n", 0),
        ('    """A docstring.\n\n    More text.\n    """\n', 0),
        ("    call()  # A comment.\n", 1),
        ("    call(\n\n        # A comment.\n    )\n", 2),
        ('    text = """\n\n    # No comment.\n    """\n', 4),
    ],
)
def test_function_length_counts_only_code(start: str, extra_lines: int) -> None:
    source = "def work():\n" + start + "    call()\n" * (FUNCTION_LINES_MAX - 1)

    problems = list(length_problems(ast.parse(source), source))

    lines = FUNCTION_LINES_MAX + extra_lines
    too_long = f"work has {lines} lines, over {FUNCTION_LINES_MAX}. Split it."
    assert problems == ([too_long] if extra_lines else [])
