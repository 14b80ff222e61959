"""Tests for the warning about changed files that a program's ``version`` keeps from running."""

from collections.abc import Callable

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, job, service

WARNING = (
    "Warning: api stays unchanged, although api/app.py has changed in its directory. To run the "
    "new code, raise its version."
)


def warnings_of(
    fleet: Fleet, name: str, text: str, code: str, *, is_dry: bool = False
) -> list[str]:
    folder = fleet.release(name, text)
    (folder / "api").mkdir(exist_ok=True)
    (folder / "api/app.py").write_text(code)
    (folder / "notes").write_text(name)
    assert fleet.deploy(name, is_dry=is_dry)
    return [line for line in fleet.output if line.startswith("Warning")]


@pytest.mark.parametrize("table", [service, job])
def test_changed_directory_is_named_until_the_version_is_raised(
    fleet: Fleet, table: Callable[..., str]
) -> None:
    text = database() + table("api", directory="api", version="1")
    assert warnings_of(fleet, "r1", text, "old") == []
    assert warnings_of(fleet, "r2", text, "old") == []

    assert warnings_of(fleet, "r3", text, "new", is_dry=True) == [WARNING]
    assert warnings_of(fleet, "r3", text, "new") == [WARNING] == fleet.output[:1]
    assert warnings_of(fleet, "r4", text, "new") == [WARNING]

    raised = database() + table("api", directory="api", version="2")
    assert warnings_of(fleet, "r5", raised, "new") == []
