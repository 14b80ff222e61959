from collections.abc import AsyncIterator

import pytest

from tests.support.native_harness import NativeHarness, native_harness


@pytest.fixture
async def native() -> AsyncIterator[NativeHarness]:
    """Start an in-memory node that serves the native protocol on a fake clock."""
    async with native_harness() as harness:
        yield harness
