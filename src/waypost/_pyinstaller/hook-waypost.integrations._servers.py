"""Leaves out the frameworks. A hook imports one only if the application has imported it."""

excludedimports = ["aiohttp", "sanic"]
