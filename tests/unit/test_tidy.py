"""The rules for assignments and for imports of tests in ``tests/tidy.py``."""

import ast

import pytest

from tests.tidy import assignment_problems, import_problems

IMPORTER = "tests.shop.test_cart"
TEST_MODULES = {IMPORTER, "tests.shop.test_orders"}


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


@pytest.mark.parametrize(
    "source",
    [
        "from tests.shop.test_orders import order",
        "from tests.shop import test_orders",
        "import tests.shop.test_orders as orders",
        "from .test_orders import order",
        "from . import test_orders",
        "from ..shop.test_orders import order",
        "lazy from tests.shop.test_orders import order",
        "def order(): from tests.shop.test_orders import order",
        "import_module('tests.shop.test_orders')",
        "PROGRAM = 'from tests.shop.test_orders import order; order()'",
    ],
)
def test_import_of_another_test_module_is_refused(source: str) -> None:
    problems = list(import_problems(ast.parse(source), IMPORTER, TEST_MODULES))

    assert problems == [
        "Line 1 imports tests.shop.test_orders. Move the shared code to a helper module."
    ]


@pytest.mark.parametrize(
    "source",
    [
        "from tests.shop.orders import order",
        "from aiohttp import test_utils",
        "run('-m', 'tests.shop.test_cart')",
    ],
)
def test_module_may_import_helpers_and_run_itself(source: str) -> None:
    assert not list(import_problems(ast.parse(source), IMPORTER, TEST_MODULES))
