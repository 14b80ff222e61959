"""Load balancing for aiohttp clients, and registration of aiohttp servers.

Example::

    session = aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced()])
    await session.get("http://orders/items")

    web.run_app(waypost.aiohttp.registered(app, "orders"))
"""

lazy from waypost.integrations._options import HookOptions
lazy from waypost.integrations.aiohttp._adapter import balanced
lazy from waypost.integrations.aiohttp._hook import registered

__all__ = ["HookOptions", "balanced", "registered"]
