"""The simulated machines for the tests of ``waypost deploy``."""

import sys
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Return two machines that run nothing yet."""
    if sys.platform == "win32":
        pytest.skip("The machines run Linux.")
    return Fleet(tmp_path, monkeypatch)
