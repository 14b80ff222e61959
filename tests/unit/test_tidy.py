"""The rule for assignments in ``tests/tidy.py``."""

import ast

import pytest

from tests.tidy import assignment_problems


@pytest.mark.parametrize(
    "source",
    ["a, b = x, y", "a, b = b, a + b", "old, self.items = self.items, []", "[a, b] = c = [x, y]"],
)
def test_assignment_of_several_values_is_refused(source: str) -> None:
    problems = list(assignment_problems(ast.parse(source)))

    assert problems == ["Line 1 assigns several values. Write one statement for each."]


@pytest.mark.parametrize(
    "source", ["a, b = b, a", "x[i], x[j] = x[j], x[i]", "a, b = split()", "pair = x, y"]
)
def test_swap_and_unpacking_are_allowed(source: str) -> None:
    assert not list(assignment_problems(ast.parse(source)))
