from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.interop.deploy.failures import Lab
from tests.support.callers import reset_shared_clients  # noqa: F401


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    lab = Lab(tmp_path)
    yield lab
    lab.close()
