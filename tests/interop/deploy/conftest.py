from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.interop.deploy.failures import Lab
from tests.unit.integrations.conftest import shared_clients_end_with_the_test  # noqa: F401


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    lab = Lab(tmp_path)
    yield lab
    lab.close()
