"""A test registry serves settings, which are current once it has settled."""

import pytest

import waypost
from waypost.testing import AsyncTemporaryRegistry

pytestmark = pytest.mark.slow


async def test_settings_show_the_write_of_another_client_after_settle(
    waypost_async_registry: AsyncTemporaryRegistry,
) -> None:
    async with waypost.connect() as reader, waypost.connect() as writer:
        settings = reader.settings("shop/")
        await settings.ready()

        for limit in map(str, range(20)):
            await writer.put_key("shop/limit", limit)
            await waypost_async_registry.settle()

            assert dict(settings) == {"limit": limit}
            await waypost_async_registry.clock.advance(10)
