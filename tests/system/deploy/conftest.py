from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integrations.conftest import shared_clients_end_with_the_test  # noqa: F401
from tests.system.deploy.failures import Lab


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    lab = Lab(tmp_path)
    yield lab
    lab.close()
