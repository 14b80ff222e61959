"""Scenarios of a whole deployment on virtual time. See design/virtual-time.md."""

from pathlib import Path

import pytest

from tests.virtual.deployment import Deployment


@pytest.fixture
async def deployment(tmp_path: Path) -> Deployment:
    return Deployment(tmp_path)
