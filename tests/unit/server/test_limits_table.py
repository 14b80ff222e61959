"""Tests that the table of limits in design/threats.md agrees with the code."""

import pkgutil
import re
from pathlib import Path

import pytest

from tests.support.extensions import removed_extensions
from waypost._server.registry.auth.limits import Limits

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "design/threats.md"
UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20}


def stated_limits() -> list[tuple[str, float]]:
    """Return the constant and the default of each row."""
    table = PAGE.read_text().partition("\n## Limits\n")[2]
    limits: list[tuple[str, float]] = []
    for row in re.findall(r"^\| (?!\*\*|Resource ).*", table, re.MULTILINE):
        match = re.fullmatch(r"\|[^|]+\|[^|]+\| ([\d,.]+) ?([KM]iB|)[^|]*\| `([\w.]+)` \|", row)
        assert match, f"The row needs a resource, a key, a number and one constant: {row}"
        limits.append((match[3], float(match[1].replace(",", "")) * UNITS[match[2]]))
    return limits


def is_removed(constant: str) -> bool:
    """Return whether a constant belongs to an extension whose folder has been deleted."""
    match = re.match(r"waypost\._compat\.(\w+)", constant)
    return match is not None and match[1] in removed_extensions()


def value_of(constant: str) -> object:
    owner, _, name = constant.rpartition(".")
    if owner.endswith(".Limits"):
        return getattr(Limits(), name)
    package = "" if constant.startswith("waypost.") else "waypost._server."
    return pkgutil.resolve_name(f"{package}{owner}:{name}")


def test_stated_defaults_equal_the_constants() -> None:
    stated = [(constant, value) for constant, value in stated_limits() if not is_removed(constant)]

    assert stated
    assert [(constant, value_of(constant)) for constant, _ in stated] == stated
