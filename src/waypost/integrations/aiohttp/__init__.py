"""Load balancing for aiohttp clients, and registration of aiohttp servers.

Example::

    session = aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced()])
    await session.get("http://orders/items")

    web.run_app(waypost.aiohttp.registered(app, "orders"))
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["HookOptions", "balanced", "registered"]

if TYPE_CHECKING:
    from waypost.integrations._options import HookOptions
    from waypost.integrations.aiohttp._adapter import balanced
    from waypost.integrations.aiohttp._hook import registered
else:
    __getattr__ = lazy_names(
        __name__, balanced="._adapter", registered="._hook", HookOptions=".._options"
    )
