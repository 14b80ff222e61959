"""A forgotten ``await`` warns, as it does for a coroutine."""

import asyncio
import gc
import inspect
import warnings

import pytest

import waypost
from tests import public_api

pytestmark = pytest.mark.slow


async def test_register_without_await_warns_at_its_line(address: str) -> None:
    async with waypost.connect(address, cache_dir=None) as registry:
        with pytest.warns(RuntimeWarning, match="'Registry.register' was never awaited") as caught:
            registry.register("forgotten", port=1)

    assert [warning.filename for warning in caught] == [__file__]


async def test_used_registration_does_not_warn(address: str) -> None:
    def register_blocking() -> None:
        with waypost.connect(address, cache_dir=None) as blocking:
            blocking.register("used", port=4)

    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        async with waypost.connect(address, cache_dir=None) as registry:
            await registry.register("used", port=1)
            async with registry.register("used", port=2):
                await asyncio.gather(registry.register("used", port=3))
            with pytest.raises(waypost.Invalid):
                registry.register("used", port=-1)
        await asyncio.to_thread(register_blocking)
        gc.collect()

    assert caught == []


def test_no_other_public_class_is_awaitable() -> None:
    """Python warns for coroutines. A new awaitable class must warn by itself."""
    classes = {value for _, value in public_api.exports() if inspect.isclass(value)}

    assert {kind for kind in classes if hasattr(kind, "__await__")} == {waypost.PendingRegistration}
